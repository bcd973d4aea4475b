//go:build no_isolation

package main

import "github.com/gorm-idempotency/idempotency"

// withIsolation has nothing to do, because the release has no such setting.
func withIsolation(_ string, config idempotency.Config) idempotency.Config { return config }
