//nolint:staticcheck // this file tests the deprecated API
package tests

import (
	"context"
	"errors"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// Repositories written for earlier versions use FromContext to find the handler's transaction.
func TestFromContextIsInTheHandlersTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		failure := errors.New("rollback")
		_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
			requireNoError(t, writeOrder(idempotency.FromContext(tx.Statement.Context, db)))
			return failure
		})
		requireError(t, err, failure)
		assertOrderCount(t, db, "e", 0)
	})
}

// If the policy allows it, a write to another database survives the handler. Otherwise it is rejected with an error
// that matches the deprecated names too.
func TestForeignWrites(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for policy, allowed := range map[idempotency.ForeignWritePolicy]bool{
			idempotency.RejectForeignWrites: false,
			idempotency.WarnForeignWrites:   true,
			idempotency.AllowForeignWrites:  true,
		} {
			db := openDB(t, dbOptions{config: idempotency.Config{ForeignWrites: policy}})
			other := openDB(t, dbOptions{})
			_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
				return writeOrder(other.WithContext(tx.Statement.Context))
			})
			if allowed {
				requireNoError(t, err)
				assertOrderCount(t, other, "e", 1)
				continue
			}
			var rejected *idempotency.ForeignWriteError
			if !errors.As(err, &rejected) || !errors.Is(err, idempotency.ErrForeignWrite) || errors.Is(err, idempotency.ErrUnsupported) {
				t.Errorf("got %v, want ErrForeignWrite and not ErrUnsupported", err)
			}
			assertOrderCount(t, other, "e", 0)
		}
	})
}

// Earlier versions reported other forbidden statements as ErrUnsupported.
func TestRejectedStatementMatchesErrUnsupported(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		for _, statement := range []string{"COMMIT", "DELETE FROM idempotency_keys"} {
			_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error { return tx.Exec(statement).Error })
			requireError(t, err, idempotency.ErrUnsupported)
			requireError(t, err, errors.ErrUnsupported)
		}
	})
}

// Dashboards written for earlier versions still get their statistics, and the sessions that hold keys.
func TestDeprecatedInspect(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		mustExec(t, db, `INSERT INTO idempotency_keys (source, event_id, payload_digest, claimed_at)
			SELECT 's', n, '', now() - interval '60 days' FROM generate_series(1, 100) AS n`)
		mustExec(t, db, "UPDATE idempotency_keys SET completed_at = claimed_at")
		holdKey(t, db, "s", "held", nil)
		waiting := make(chan error, 1)
		ctx, cancel := context.WithCancel(t.Context())
		defer func() {
			cancel()
			<-waiting
		}()
		go func() {
			waiting <- db.WithContext(ctx).Exec("INSERT INTO idempotency_keys (source, event_id, payload_digest) VALUES ('s', 'held', '')").Error
		}()
		inspect := func() *idempotency.Report {
			report, err := idempotency.Inspect(t.Context(), db)
			requireNoError(t, err)
			return report
		}
		eventually(t, "the insert waits", func() bool { return inspect().Waiting == 1 })
		report := inspect() // The previous report may have read the session's start times before the insert began.
		hasOnlyOverdueWarning := len(report.Findings) == 1 &&
			report.Findings[0].Check == "overdue-keys" && report.Findings[0].Severity >= idempotency.Warning
		if report.Healthy() || !hasOnlyOverdueWarning {
			t.Errorf("got findings %+v, want one overdue-keys warning", report.Findings)
		}
		hasHolders := report.Holding == 2 && len(report.Holders) == 2 && report.Holders[0].PID != 0 && report.Holders[0].Held > 0
		hasWaiter := report.Waiting == 1 && report.Waiters[0].Waited > 0
		if !hasHolders || !hasWaiter {
			t.Errorf("got holders %+v and waiters %+v, want 2 and 1, with PIDs and durations", report.Holders, report.Waiters)
		}
		countsAllKeys := report.Keys == 100 && report.Overdue == 100 && report.SampledPages == report.Pages
		hasSizes := report.TableBytes != 0 && report.IndexBytes != 0
		if !countsAllKeys || !hasSizes || report.OldestClaim < 59*day {
			t.Errorf("got report %+v, want 100 expired keys, about 60 days old, with sizes", report)
		}
	}, testdb.PostgreSQL)
}

// Support pages read a JSON response from ResponseBody, whether the row came from Lookup or from GORM. Earlier versions
// write to its column, even in a table created by AutoMigrate. The current version never does.
func TestResponseBody(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{gorm: gorm.Config{QueryFields: true}})
		mustExec(t, db, "DROP TABLE idempotency_keys")
		requireNoError(t, db.AutoMigrate(&idempotency.IdempotencyKey{}))
		for id, response := range map[string]string{"json": `{"n": 1}`, "text": "paid"} {
			_, err := idempotency.Do(db, "s", id, nil, func(tx *gorm.DB) error {
				return idempotency.RespondRaw(tx, 200, nil, []byte(response))
			})
			requireNoError(t, err)
			want := strings.TrimPrefix(response, "paid")
			found, err := idempotency.Lookup(t.Context(), db, "s", id)
			requireNoError(t, err)
			var row idempotency.IdempotencyKey
			requireNoError(t, db.Take(&row, "event_id = ?", id).Error)
			if string(found.ResponseBody) != want || string(row.ResponseBody) != want {
				t.Errorf("%s: got %q from Lookup and %q from GORM, want %q", id, found.ResponseBody, row.ResponseBody, want)
			}
		}
		if !testdb.Of(t).Has(testdb.LegacySchemas) {
			return // The column does not exist.
		}
		requireNoError(t, db.Create(&idempotency.IdempotencyKey{
			Source:        "s",
			EventID:       "made",
			ResponseBody:  []byte("1"),
			PayloadDigest: []byte{},
		}).Error)
		if written := queryValue[int](t, db, "SELECT count(response_body) FROM idempotency_keys"); written != 0 {
			t.Errorf("got %d rows with a response_body, want 0", written)
		}
	})
}
