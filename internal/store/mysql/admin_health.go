package mysql

import (
	"context"
	"database/sql"
	"fmt"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// Health implements store.Admin.
func (a admin) Health(ctx context.Context, retention store.RetentionPolicy) (report *store.HealthReport, err error) {
	err = store.RunAdminTx(ctx, a.DB, sql.LevelReadCommitted, func(tx gorm.ConnPool) error {
		checks := append(a.HealthChecks(tx, retention), a.serverCheck(tx))
		report, err = store.RunHealthChecks(ctx, checks...)
		return err
	})
	return report, err
}

// serverHealthQuery returns the fields of serverHealth. It sees only the tables on which the role has a privilege, and
// the threads of a replica only with the PROCESS privilege.
const serverHealthQuery = `SELECT (SELECT GROUP_CONCAT(TABLE_NAME SEPARATOR ', ') FROM information_schema.TABLES
    WHERE TABLE_SCHEMA = DATABASE() AND ENGINE IN (SELECT ENGINE FROM information_schema.ENGINES WHERE TRANSACTIONS = 'NO')),
  @@innodb_flush_log_at_trx_commit IN (0, 2) OR @@log_bin AND @@sync_binlog <> 1,
  CAST(@@read_only AS BINARY) NOT IN ('0', 'OFF') OR @@innodb_read_only
    OR EXISTS (SELECT 1 FROM information_schema.PROCESSLIST WHERE USER = 'system user' AND COMMAND IN ('Slave_IO', 'Connect')),
  (SELECT COALESCE(MAX(TABLE_ROWS), 0) FROM information_schema.TABLES WHERE TABLE_SCHEMA = COALESCE(?, DATABASE()) AND TABLE_NAME = ?)`

type serverHealth struct {
	nonTransactionalTables sql.NullString
	notDurable             bool
	replica                bool
	estimatedKeys          int64
}

// serverCheck returns the check for what breaks the guarantee outside the key table.
func (a admin) serverCheck(tx gorm.ConnPool) store.HealthCheck {
	return func(ctx context.Context, report *store.HealthReport) error {
		schema := sql.NullString{String: a.table.Schema, Valid: a.table.Schema != ""}
		row := gormconn.Unwrap(tx).QueryRowContext(ctx, serverHealthQuery, schema, a.table.Name)
		var server serverHealth
		if err := row.Scan(&server.nonTransactionalTables, &server.notDurable, &server.replica, &server.estimatedKeys); err != nil {
			return err
		}
		server.addTo(report)
		return nil
	}
}

func (s serverHealth) addTo(report *store.HealthReport) {
	if report.Keys == sqlbase.HealthSampleSize { // The table may be larger than the sample.
		report.Keys = max(report.Keys, s.estimatedKeys)
	}
	if s.nonTransactionalTables.Valid {
		report.Add(store.Finding{
			Check:    "no-transactions",
			Severity: store.Warning,
			Message: fmt.Sprintf("The engine of these tables has no transactions: %q. What a handler writes there stays if it fails, and happens again.",
				s.nonTransactionalTables.String),
			Remedy: "For each of them: ALTER TABLE name ENGINE = InnoDB.",
		})
	}
	if s.notDurable {
		report.Add(store.Finding{
			Check:    "not-durable",
			Severity: store.Warning,
			Message:  "The server answers a COMMIT before it is on disk. A crash can lose events that were answered, and no sender repeats those.",
			Remedy:   "Set innodb_flush_log_at_trx_commit = 1 and sync_binlog = 1.",
		})
	}
	if s.replica {
		report.Add(store.Finding{
			Check:    "replica",
			Severity: store.Warning,
			Message:  "The server is read-only, or a replica. Deliveries to it fail, or take effect here and once more on its source.",
			Remedy:   "Let all processes of the application, and doctor, connect to the one server that is written to.",
		})
	}
}
