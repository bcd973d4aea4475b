package store

import "time"

// No index has both the source and a time, so there are two ways to find a source's oldest key. Reading the table in
// order of time is fast if the source is among the first keys. Otherwise it reads the older keys of all other sources.
// Reading the source's own keys is fast if they are few. [FindOldestKeyAge] chooses without the planner's statistics,
// which do not say where a source begins.

// firstKeysLimits are the numbers of keys among which a larger source is looked for. They grow so that a source near
// the start of the table is found without counting all of its keys.
var firstKeysLimits = []int{1000, 10_000, 100_000, 500_000}

// maxOwnKeys is the size of the largest source that is read whole. A larger one could exceed the time limit, even if
// few keys precede it.
const maxOwnKeys = 1_000_000

// OldestKeyQueries read the keys for one source. An age is that of [Admin.OldestKeyAge], or 0 if no key was found.
type OldestKeyQueries interface {
	// HasMoreKeysThan reports whether the source has more than limit keys. It stops counting there.
	HasMoreKeysThan(limit int) (bool, error)

	// AgeAmongFirstKeys looks for the source among the first limit keys of the table, in order of time.
	AgeAmongFirstKeys(limit int) (time.Duration, error)

	// AgeAmongAllKeys is AgeAmongFirstKeys without a limit.
	AgeAmongAllKeys() (time.Duration, error)

	// AgeAmongOwnKeys reads all keys of the source.
	AgeAmongOwnKeys() (time.Duration, error)
}

// FindOldestKeyAge returns the result of [Admin.OldestKeyAge]. For a source of up to maxOwnKeys, no query reads more
// keys than the source has.
func FindOldestKeyAge(queries OldestKeyQueries) (time.Duration, error) {
	for _, limit := range firstKeysLimits {
		isLarger, err := queries.HasMoreKeysThan(limit)
		if err != nil {
			return 0, err
		}
		if !isLarger {
			return queries.AgeAmongOwnKeys()
		}
		age, err := queries.AgeAmongFirstKeys(limit)
		if err != nil || age > 0 {
			return age, err
		}
	}
	isTooLarge, err := queries.HasMoreKeysThan(maxOwnKeys)
	if err != nil {
		return 0, err
	}
	if isTooLarge {
		return queries.AgeAmongAllKeys()
	}
	return queries.AgeAmongOwnKeys()
}

// KeyAge returns the result of [Admin.OldestKeyAge] for a key that exists. A claim time that is invalid or in the future
// counts as the present, so that it cannot pass for an old key.
func KeyAge(claimedAt, now time.Time) time.Duration {
	return max(Age(claimedAt, now), time.Microsecond)
}
