package main

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

// An operator follows the manual to end a frozen handler's transaction. The event is then listed with a database error,
// and its retry is processed.
func TestEndingAStuckEventOnMySQL(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db := testsql.Open(t, dsn)
		runSteps(t, dsn, []step{{durableCommits(t), "doctor --json", 0, "docs/operations.md#long-holder"}})

		frozen := make(chan int64, 1)
		resume := make(chan struct{})
		var delivery sync.WaitGroup
		finish := sync.OnceFunc(func() {
			close(resume)
			delivery.Wait()
		})
		defer finish()
		delivery.Go(func() {
			defer close(frozen)
			_, _ = idempotency.Do(db, "shop", "stuck", nil, func(tx *gorm.DB) error {
				var session int64
				if err := tx.Raw("SELECT CONNECTION_ID()").Scan(&session).Error; err != nil {
					return err
				}
				frozen <- session
				<-resume
				return tx.Exec("DO 1").Error
			})
		})
		session := <-frozen

		await(t, "the query lists the session", func() bool { return slices.Contains(runHolderQuery(t, db), session) })
		testsql.Exec(t, dsn, fmt.Sprint("KILL ", session))
		await(t, "the query omits the session", func() bool { return !slices.Contains(runHolderQuery(t, db), session) })
		finish()

		var listed bytes.Buffer
		await(t, "the event is listed", func() bool {
			listed.Reset()
			run(t.Context(), []string{"list", "--failed", "--dsn", dsn}, &listed, &listed)
			return strings.Contains(listed.String(), "stuck")
		})
		if !strings.Contains(listed.String(), "connection lost (database error)") {
			t.Errorf("got\n%s\nwant a lost connection", &listed)
		}
		retry, err := idempotency.Do(db, "shop", "stuck", nil, func(*gorm.DB) error { return nil })
		if err != nil || retry.Replayed {
			t.Errorf("got %+v, %v; want the retry to be processed", retry, err)
		}
	}, testdb.MySQL)
}

// Ending the session frees the key in the database, but the process still counts the event as in flight.
func TestEventWhoseHandlerHangsNeedsARestart(t *testing.T) {
	t.Parallel()
	if !strings.Contains(procedure(t, "long-holder"), "restart") {
		t.Error("the procedure does not restart the process")
	}
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db := testsql.Open(t, dsn)
		session := startHangingHandler(t, db)
		testsql.Exec(t, dsn, fmt.Sprintf(perDatabase(t, "SELECT pg_terminate_backend(%d)", "KILL %d", ""), session))

		// A rollback shows that the key is free, and leaves the event unprocessed.
		restarted := testsql.Open(t, dsn)
		await(t, "the key is free", func() bool {
			_, err := idempotency.Do(restarted, "shop", "stuck", nil, func(*gorm.DB) error { return idempotency.ErrSkip })
			return errors.Is(err, idempotency.ErrSkip)
		})
		if _, err := retryStuckEvent(db); !errors.Is(err, idempotency.ErrInFlight) {
			t.Errorf("in the same process: got %v, want ErrInFlight", err)
		}
		if retry, err := retryStuckEvent(restarted); err != nil || retry.Replayed {
			t.Errorf("after a restart: got %+v, %v; want the retry to be processed", retry, err)
		}
	}, testdb.RowLocks)
}

// startHangingHandler starts a delivery whose handler returns only when the test ends. It returns the ID of its session.
func startHangingHandler(t *testing.T, db *gorm.DB) int64 {
	t.Helper()
	query := perDatabase(t, "SELECT pg_backend_pid()", "SELECT CONNECTION_ID()", "")
	hanging := make(chan int64, 1)
	var delivery sync.WaitGroup
	t.Cleanup(delivery.Wait)
	delivery.Go(func() {
		defer close(hanging)
		_, _ = idempotency.Do(db, "shop", "stuck", nil, func(tx *gorm.DB) error {
			var session int64
			if err := tx.Raw(query).Scan(&session).Error; err != nil {
				return err
			}
			hanging <- session
			<-t.Context().Done()
			return nil
		})
	})
	session, ok := <-hanging
	if !ok {
		t.Fatal("the handler did not find its session")
	}
	return session
}

func retryStuckEvent(db *gorm.DB) (*idempotency.Result, error) {
	return idempotency.Do(db, "shop", "stuck", nil, func(*gorm.DB) error { return nil }, idempotency.WithWait(10*time.Millisecond))
}

// procedure returns the manual's section about a finding.
func procedure(t *testing.T, finding string) string {
	t.Helper()
	manual, err := os.ReadFile("../../docs/operations.md")
	if err != nil {
		t.Fatal(err)
	}
	_, rest, _ := strings.Cut(string(manual), "\n### "+finding+"\n")
	section, _, _ := strings.Cut(rest, "\n#")
	return section
}

// runHolderQuery returns the session IDs that the manual's query lists.
func runHolderQuery(t *testing.T, db *gorm.DB) (sessions []int64) {
	t.Helper()
	manual, err := os.ReadFile("../../docs/operations.md")
	if err != nil {
		t.Fatal(err)
	}
	query := regexp.MustCompile(`SELECT .*innodb_trx[^;]*`).Find(manual)
	var rows []struct{ ID int64 }
	if err := db.Raw(string(query)).Scan(&rows).Error; err != nil || query == nil {
		t.Fatalf("the manual's query %q: %v", query, err)
	}
	for _, row := range rows {
		sessions = append(sessions, row.ID)
	}
	return sessions
}

// await polls slowly, because the server refreshes innodb_trx only after 100 ms without a read.
func await(t *testing.T, what string, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); !condition(); time.Sleep(200 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting until %s", what)
		}
	}
}
