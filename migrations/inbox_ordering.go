package migrations

import (
	"context"
	"database/sql"
	"errors"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// orderingVersion is the inbox's migration that adds the columns for ordering keys. It changes a table that is in use, which
// each database does in its own way. An application that sets no key works without it.
const orderingVersion = 1002

// isOrderingFailure reports whether err is from that migration.
func isOrderingFailure(err error) bool {
	var failed *migrationError
	return errors.As(err, &failed) && failed.version == orderingVersion
}

// ---- PostgreSQL

func (b *postgresBackend) addOrderingColumns(ctx context.Context, tx *sql.Tx, m migration) error {
	return b.execScript(ctx, tx, b.lockSQL()+m.up)
}

func (b *postgresBackend) buildOrderingIndexes(ctx context.Context, db *sql.DB) (complete bool) {
	return buildConcurrently(ctx, db, func() ([]string, error) {
		var statements []string
		for _, index := range b.catalog().OrderingIndexes {
			missing, err := store.MissingIndexes(store.ReadCatalog(ctx, db), index)
			if err != nil {
				return nil, err
			}
			if len(missing) > 0 { // An interrupted build may have left it invalid.
				name := store.Table{Schema: b.table.Schema, Name: index.Name}
				create := strings.Replace(index.Create, "CREATE INDEX", "CREATE INDEX CONCURRENTLY", 1)
				statements = append(statements, "DROP INDEX CONCURRENTLY IF EXISTS "+name.Quoted(), create)
			}
		}
		return statements, nil
	})
}

func (b *postgresBackend) orderingSQL(m migration) string {
	if !m.concurrent {
		return b.applyIfPendingSQL(m)
	}
	var conditions []string
	for _, index := range b.catalog().OrderingIndexes {
		conditions = append(conditions, "EXISTS ("+index.ExistsQuery+")")
	}
	return "DO $version$ BEGIN IF " + strings.Join(conditions, "\n  AND ") + " THEN\n" + b.recordVersionSQL(m.version) + "END IF; END $version$;\n"
}

// ---- MySQL and MariaDB

// addOrderingColumns repeats the migration for about 15 seconds if it gives up on an open transaction, or a concurrent run is first.
func (b mysqlBackend) addOrderingColumns(ctx context.Context, tx *sql.Tx, m migration) error {
	const (
		attempts        = 6
		pause           = 2 * time.Second // Deliveries catch up meanwhile.
		restoreLockWait = "SET SESSION lock_wait_timeout = @idempotency_lock_wait, @idempotency_lock_wait = NULL"
	)
	for attempt := 1; ; attempt++ {
		err := b.execScript(ctx, tx, m.up)
		if err == nil {
			return nil
		}
		_, _ = tx.ExecContext(ctx, restoreLockWait) // The connection belongs to the application.
		if !isMySQLAlterConflict(err) || attempt == attempts {
			return err
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return err
		}
	}
}

func (b mysqlBackend) orderingSQL(m migration) string { return b.applyIfPendingSQL(m) }

// buildOrderingIndexes has nothing to do on MySQL and SQLite, whose migration creates the indexes.
func (baseBackend) buildOrderingIndexes(context.Context, *sql.DB) (complete bool) { return true }

// ---- SQLite

// addOrderingColumns skips the migration if an exported file or a concurrent run has applied it.
func (b sqliteBackend) addOrderingColumns(ctx context.Context, tx *sql.Tx, m migration) error {
	if err := b.execScript(ctx, tx, b.lockSQL()); err != nil {
		return err
	}
	exist, err := b.catalog().HasOrderingColumns(store.ReadCatalog(ctx, tx))
	if err != nil || exist {
		return err
	}
	return b.execScript(ctx, tx, m.up)
}

// orderingSQL has the migration as a comment, because the script must be safe to rerun.
func (b sqliteBackend) orderingSQL(m migration) string {
	var text strings.Builder
	text.WriteString("\n-- Ordering keys need the following statements, which SQLite cannot run twice. To use ordering keys, run them once\n" +
		"-- without the leading dashes, or run \"idempotency migrate up --inbox\".\n--\n")
	for line := range strings.Lines(b.applyIfPendingSQL(m)) {
		if isStatement := strings.TrimSpace(line) != "" && !strings.HasPrefix(line, "--"); isStatement {
			text.WriteString("-- " + line)
		}
	}
	return text.String()
}
