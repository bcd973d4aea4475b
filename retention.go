package idempotency

import (
	"cmp"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// retention returns how long new keys of a source are kept. The defaults of c must be filled in.
func (c Config) retention(source string) time.Duration {
	if settings, ok := c.Sources[source]; ok {
		return settings.Retention
	}
	return c.Retention
}

// retentionPolicy returns the policy for stored keys. It takes the Config as the application wrote it, without
// defaults: only an explicit retention overrides the expiry time that a key was claimed with.
func retentionPolicy(given Config) store.RetentionPolicy {
	fallback := cmp.Or(given.Retention, defaultRetention)
	minimum := given.Retention
	if minimum == store.UnknownRetention {
		minimum = 0
	}
	policy := store.RetentionPolicy{
		Fallback: store.Retentions{"": fallback},
		Minimum:  store.Retentions{"": minimum},
	}
	for name, source := range given.Sources {
		if source.Retention != 0 {
			policy.Fallback[name] = source.Retention
			policy.Minimum[name] = source.Retention
		}
	}
	return policy
}
