package postgres

import "github.com/gorm-idempotency/idempotency/internal/store"

func newTraits(s *Store) store.Traits {
	return store.Traits{
		ErrorAbortsTx:         true,
		AbortedSQLState:       "25P02", // in_failed_sql_transaction
		LimitsSavepoints:      true,    // Each backend caches 64 subtransactions. Beyond that, every snapshot on the server is slower.
		AcceptsStatementLists: true,
		HasStoredFunctions:    true,
		CommitGuard:           CommitGuard,
		ReadOnly:              readOnly,
		ExplainReadOnly:       explainReadOnly,
		LeavesToDriver:        hasPgxMethod,
		MovedTable:            movedTable,
		ColumnScanner:         pgxScanner{},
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

// readOnly is a read-only savepoint. Its release ends the read-only mode, and keeps settings and cursors.
var readOnly = &store.Enclosure{
	Begin: "SAVEPOINT idempotency_read_only; SET TRANSACTION READ ONLY",
	End:   "RELEASE SAVEPOINT idempotency_read_only",
}

// explainReadOnly hides the code of a write in a read-only transaction, which would be taken for a failover, and retried.
func explainReadOnly(err error) error {
	if isReadOnly(err) {
		return readOnlyError{message: err.Error()}
	}
	return err
}

// readOnlyError is the server's rejection of a write in a nested read-only transaction.
type readOnlyError struct{ message string }

func (e readOnlyError) Error() string { return e.message }

// SQLState returns the class of the server's code, invalid_transaction_state.
func (readOnlyError) SQLState() string { return "25000" }

// movedTable identifies a table by its OID, and remembers that in a local setting.
var movedTable = &store.MovedTableQueries{
	Identify:   "SELECT " + tableOID("?"),
	Record:     "SELECT set_config('idempotency.moved_key_table', oid, true) FROM (SELECT " + tableOID("?") + " AS oid) AS t WHERE oid <> ?",
	IsRecorded: "SELECT coalesce(current_setting('idempotency.moved_key_table', true) = " + tableOID("$1") + ", false)",
}

// tableOID returns an expression for the table that a parameter names. It is 'none' if there is no such table.
func tableOID(placeholder string) string {
	return "coalesce(CAST(CAST(to_regclass(" + placeholder + ") AS oid) AS text), 'none')"
}
