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
		checks := append(a.HealthChecks(tx, retention), clusterCheck(tx), membershipCheck(tx), a.serverCheck(tx), a.storageCheck(tx))
		report, err = store.RunHealthChecks(ctx, checks...)
		return err
	})
	return report, err
}

// clusterCheck returns the check that identifies a cluster. The other checks of the server depend on it.
func clusterCheck(tx gorm.ConnPool) store.HealthCheck {
	return func(ctx context.Context, report *store.HealthReport) error {
		if err := gormconn.Unwrap(tx).QueryRowContext(ctx, clusterQuery).Scan(&report.Cluster); err != nil {
			return err
		}
		if report.Cluster == store.MultiPrimaryGroup {
			report.Add(store.Finding{
				Check:    "multi-primary",
				Severity: store.Warning,
				Message: "Group Replication is in multi-primary mode, where a savepoint can hide the rollback of a transaction. " +
					"Calls inside an existing transaction are rejected.",
				Remedy: "Switch to single-primary mode, or call Do outside any transaction and move your writes into its handler.",
			})
		}
		return nil
	}
}

// storageCheck returns the check that adds the table's size. It adds no findings.
func (a admin) storageCheck(tx gorm.ConnPool) store.HealthCheck {
	return func(ctx context.Context, report *store.HealthReport) (err error) {
		report.Storage, err = a.readStorage(ctx, tx)
		return err
	}
}

// outsideGroupQuery reports whether a server accepts writes although it is not a member of its group.
const outsideGroupQuery = `SELECT NOT @@read_only AND NOT EXISTS (SELECT 1 FROM performance_schema.replication_group_members
  WHERE MEMBER_ID = @@server_uuid AND MEMBER_STATE IN ('ONLINE', 'RECOVERING'))`

// membershipCheck returns the check for a server that has left its group. It is skipped if the role may not see the
// members.
func membershipCheck(tx gorm.ConnPool) store.HealthCheck {
	return func(ctx context.Context, report *store.HealthReport) error {
		if !report.Cluster.IsGroup() {
			return nil
		}
		var outside bool
		err := gormconn.Unwrap(tx).QueryRowContext(ctx, outsideGroupQuery).Scan(&outside)
		if err != nil && !(Dialect{}).IsTableInaccessible(err) {
			return err
		}
		if outside {
			report.Add(store.Finding{
				Check:    "outside-group",
				Severity: store.Critical,
				Message:  "The server accepts writes, but has not joined its replication group. An event can be processed both here and in the group.",
				Remedy:   "Stop sending traffic to the server, and rejoin it to the group. Set super_read_only = ON in every member's option file.",
			})
		}
		return nil
	}
}

// serverHealthQuery returns the fields of serverHealth. It sees only the tables on which the role has a privilege, and
// the threads of a replica only with the PROCESS privilege. Every member of a group has threads that look like those of
// a replica, so there only the state of an asynchronous channel counts.
const serverHealthQuery = `SELECT (SELECT GROUP_CONCAT(TABLE_NAME SEPARATOR ', ') FROM information_schema.TABLES
    WHERE TABLE_SCHEMA = DATABASE() AND ENGINE IN (SELECT ENGINE FROM information_schema.ENGINES WHERE TRANSACTIONS = 'NO')),
  @@innodb_flush_log_at_trx_commit IN (0, 2) OR @@log_bin AND @@sync_binlog <> 1,
  CAST(@@read_only AS BINARY) NOT IN ('0', 'OFF') OR @@innodb_read_only
    OR EXISTS (SELECT 1 FROM information_schema.PROCESSLIST WHERE USER = 'system user' AND COMMAND IN ('Slave_IO', 'Connect')
      AND (NOT ? OR STATE LIKE 'Waiting for % to send event')),
  (SELECT COALESCE(MAX(TABLE_ROWS), 0) FROM information_schema.TABLES WHERE TABLE_SCHEMA = COALESCE(?, DATABASE()) AND TABLE_NAME = ?)`

type serverHealth struct {
	nonTransactionalTables sql.NullString
	notDurable             bool
	replica                bool
	estimatedKeys          int64
}

// serverCheck returns the check for server settings and other tables that break the exactly-once guarantee.
func (a admin) serverCheck(tx gorm.ConnPool) store.HealthCheck {
	return func(ctx context.Context, report *store.HealthReport) error {
		schema := sql.NullString{String: a.table.Schema, Valid: a.table.Schema != ""}
		row := gormconn.Unwrap(tx).QueryRowContext(ctx, serverHealthQuery, report.Cluster.IsGroup(), schema, a.table.Name)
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
			Message: fmt.Sprintf("These tables use a non-transactional engine: %q. "+
				"A failed handler's writes to them are not rolled back, and a retry repeats them.", s.nonTransactionalTables.String),
			Remedy: "Convert each table with: ALTER TABLE name ENGINE = InnoDB.",
		})
	}
	if s.notDurable {
		report.Add(store.Finding{
			Check:    "not-durable",
			Severity: store.Warning,
			Message:  "The server acknowledges a COMMIT before it is on disk. A crash can lose acknowledged events, which are not redelivered.",
			Remedy:   "Set innodb_flush_log_at_trx_commit = 1 and sync_binlog = 1.",
		})
	}
	if s.replica {
		report.Add(store.Finding{
			Check:    "replica",
			Severity: store.Warning,
			Message:  "The server is read-only or a replica. Deliveries fail, or are processed both here and on the primary.",
			Remedy:   "Connect the application and doctor to the primary.",
		})
	}
}
