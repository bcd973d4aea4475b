package sqlbase

// SearchBudget is how many keys one call of ListKeys searches in the tests of this package, whose tables are small.
var SearchBudget = func() int {
	searchWindows = []int{100, 900}
	return 1000
}()

// The limits that the tests exceed.
const (
	MaxPrefixMatches  = maxPrefixMatches
	MaxRetentionBatch = maxRetentionBatch
)
