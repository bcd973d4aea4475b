package postgres

import "github.com/gorm-idempotency/idempotency/internal/store"

// Traits implements store.Store.
func (s *Store) Traits() store.Traits {
	return store.Traits{
		ErrorAbortsTx:         true,
		AbortedSQLState:       "25P02", // in_failed_sql_transaction
		LimitsSavepoints:      true,    // Each backend caches 64 subtransactions. Beyond that, every snapshot on the server is slower.
		AcceptsStatementLists: true,
		HasStoredFunctions:    true,
		CommitGuard:           CommitGuard,
		LocalSettings:         s.Dialect,
		SettingsWatcher:       s,
	}
}

// CommitGuard makes COMMIT fail. COMMIT runs the query of a cursor WITH HOLD, and this query fails with its argument in the message.
//
// The other stores claim a key as incomplete instead. Here its completion would depend on the role and the search path, which a
// handler may have changed with SET LOCAL.
var CommitGuard = &store.Enclosure{
	Begin: "DECLARE idempotency_guard CURSOR WITH HOLD FOR " +
		"SELECT pg_catalog.current_setting('idempotency: COMMIT is not allowed while a handler is running')",
	End: "CLOSE idempotency_guard",
}
