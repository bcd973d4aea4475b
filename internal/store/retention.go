package store

import (
	"cmp"
	"math"
	"time"
)

// UnknownRetention is the Config.Retention of a CLI command that was given none. It keeps all keys that have no expiry
// time, and protects no others. It is not math.MaxInt64, which an application may set to keep every key.
const UnknownRetention time.Duration = math.MaxInt64 - 1

// RetentionPolicy decides, together with a key's own expiry time, when the key may be deleted.
type RetentionPolicy struct {
	// Fallback applies to keys that were stored without an expiry time.
	Fallback Retentions

	// Minimum keeps keys past their expiry time. It is zero for sources whose retention was not set explicitly.
	Minimum Retentions
}

// horizonMargin is how long a webhook's key outlives the last possible resend by default.
const horizonMargin = 24 * time.Hour

// LongestResendHorizon is how long the provider of any preset can resend an event.
const LongestResendHorizon = 90 * 24 * time.Hour

// OfNewKeys returns how long new keys of a source are kept. horizon is that of a webhook's provider, or zero. It extends
// only the default retention.
func (p RetentionPolicy) OfNewKeys(source string, horizon time.Duration) time.Duration {
	retention := cmp.Or(p.Fallback[source], p.Fallback[""])
	isExplicit := p.Minimum[""] > 0 || p.Minimum[source] > 0
	if isExplicit {
		return retention
	}
	return max(retention, horizon+horizonMargin)
}

// OfSettledKeys returns how long the keys are kept that an operator stores. The source's provider is unknown then.
func (p RetentionPolicy) OfSettledKeys(source string) time.Duration {
	const shortest = LongestResendHorizon + horizonMargin
	retention := p.OfNewKeys(source, 0)
	if retention == UnknownRetention {
		return shortest
	}
	return max(retention, shortest)
}

// Retentions maps each source to how long its keys are kept. The entry "", which is not a valid source, applies to
// all other sources.
type Retentions map[string]time.Duration

// Shortest returns the shortest retention.
func (r Retentions) Shortest() time.Duration {
	shortest := r[""]
	for _, retention := range r {
		shortest = min(shortest, retention)
	}
	return shortest
}

// IsZero reports whether all retentions are zero.
func (r Retentions) IsZero() bool {
	for _, retention := range r {
		if retention != 0 {
			return false
		}
	}
	return true
}
