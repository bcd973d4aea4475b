package postgres

import "time"

const (
	// searchWorkLimit is roughly how long a search of the newest keys may spend reading rows.
	searchWorkLimit = 600 * time.Millisecond

	// searchTimeLimit also includes the overhead of each query. It is below the statement timeout of setLimits.
	searchTimeLimit = 4 * time.Second
)

// searchBudget decides whether a search reads another time window. It treats the duration of the fastest query as
// fixed overhead, such as network latency, which does not grow with the window. If that overhead counted as work, a
// search over a slow connection would never get past its first window.
type searchBudget struct {
	queries int
	total   time.Duration
	fastest time.Duration
	last    time.Duration
}

// spend records the duration of a window's query.
func (b *searchBudget) spend(duration time.Duration) {
	if b.queries == 0 || duration < b.fastest {
		b.fastest = duration
	}
	b.queries++
	b.total += duration
	b.last = duration
}

func (b *searchBudget) allowsNextWindow() bool {
	work := b.total - time.Duration(b.queries)*b.fastest
	nextWork := windowGrowth * (b.last - b.fastest)
	worstTotal := b.total + windowGrowth*b.last
	return work+nextWork <= searchWorkLimit && worstTotal <= searchTimeLimit
}
