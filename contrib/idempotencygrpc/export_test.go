package idempotencygrpc

import "time"

// WithGracePeriod replaces the 30 seconds, so that a test can outlast them.
func WithGracePeriod(period time.Duration) Option {
	return func(s *settings) { s.gracePeriod = period }
}

// CanonicalRequest returns what a request's digest is computed from.
var CanonicalRequest = canonicalRequest
