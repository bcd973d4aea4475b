package main

import (
	"database/sql"
	"fmt"
	"testing"

	"github.com/gorm-idempotency/idempotency/cmd/idempotency/internal/connect"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// BenchmarkLookups times list and show on 100 dead letters, each beside a plain query for the same rows. Both connect
// every time. Neither includes the start of a process.
func BenchmarkLookups(b *testing.B) {
	const (
		listQuery    = "SELECT source, event_id, failed_at, last_error FROM idempotency_keys_inbox ORDER BY failed_at DESC LIMIT 100"
		whereLarge   = " FROM idempotency_keys_inbox WHERE source = 'shop' AND event_id = 'large'"
		showQuery    = "SELECT attempts, failed_at, last_error" + whereLarge
		payloadQuery = "SELECT body" + whereLarge
	)
	lookups := []struct{ name, args, query string }{
		{"list", "list --dead --limit 100", listQuery},
		{"show", "show shop large --json", showQuery},
		{"payload", "show shop large --payload", payloadQuery},
		{"payload-json", "show shop large --payload --json", payloadQuery},
	}
	messages := []seedMessage{{source: "shop", id: "large", failedAt: longAgo, body: manyValues(10 << 20)}}
	for i := range 99 {
		messages = append(messages, seedMessage{source: "shop", id: fmt.Sprint("evt_", i), failedAt: longAgo, body: manyValues(1 << 10)})
	}

	for _, view := range testdb.All(b) {
		database := testdb.Of(view)
		dsn := database.DSN(view)
		seedInbox(view, dsn, messages...)
		for _, lookup := range lookups {
			name := database.Name + "/" + lookup.name
			b.Run(name+"/command", func(b *testing.B) {
				for b.Loop() {
					runDiscardingOutput(b, dsn, lookup.args)
				}
			})
			b.Run(name+"/baseline", func(b *testing.B) {
				for b.Loop() {
					connectAndFetch(b, dsn, lookup.query)
				}
			})
		}
	}
}

// connectAndFetch reads every column of a query's result on a new connection.
func connectAndFetch(b *testing.B, dsn, query string) {
	b.Helper()
	pool, _, err := connect.Open(b.Context(), dsn, connect.ReadOnly)
	if err != nil {
		b.Fatal(err)
	}
	defer pool.Close()
	scan := func(rows *sql.Rows) error {
		columns, err := rows.Columns()
		if err != nil {
			return err
		}
		targets := make([]any, len(columns))
		for i := range targets {
			targets[i] = new([]byte)
		}
		return rows.Scan(targets...)
	}
	if count, err := store.ScanRows(b.Context(), pool, scan, query); err != nil || count == 0 {
		b.Fatalf("got %d rows and error %v, want some rows", count, err)
	}
}
