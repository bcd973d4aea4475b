package idempotencyotel_test

import (
	"database/sql"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.opentelemetry.io/otel"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/silentlink"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// handledErrors is an otel.ErrorHandler.
type handledErrors struct {
	mu    sync.Mutex
	texts []string
}

func (h *handledErrors) Handle(err error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.texts = append(h.texts, err.Error())
}

// take returns the errors since its last call.
func (h *handledErrors) take() []string {
	h.mu.Lock()
	defer h.mu.Unlock()
	texts := h.texts
	h.texts = nil
	return texts
}

// The error handler is global, so this test and its subtests do not run in parallel. The clock is simulated.
func TestGaugesRecoverFromASilentConnection(t *testing.T) {
	handled := &handledErrors{}
	otel.SetErrorHandler(handled)
	for _, database := range testdb.Require(t, testdb.Server) {
		t.Run(database.Name, func(t *testing.T) {
			dsn := database.InboxDSN(t)
			// Each round silences a later ROLLBACK of the first inspection.
			var requests []string
			for silenced := true; silenced && !t.Failed(); {
				requests = append(requests, silentlink.Rollback)
				synctest.Test(t, func(t *testing.T) {
					silenced = inspectTwice(t, database, dsn, requests)
					got := handled.take()
					reported := len(got) == 1 && strings.Contains(got[0], "did not respond to ROLLBACK")
					if silenced && !reported {
						t.Errorf("ROLLBACK %d: got the errors %q, want one about the connection", len(requests), got)
					}
				})
			}
			if len(requests) == 1 {
				t.Error("no connection was silenced")
			}
		})
	}
}

// inspectTwice checks that the second inspection succeeds, after a connection has stopped responding in the first. It reports
// false if the first did not send the requests.
func inspectTwice(t *testing.T, database testdb.Database, dsn string, requests []string) (silenced bool) {
	t.Helper()
	link := silentlink.Open(t, database, dsn)
	defer link.Close() // Otherwise a failed test could not unregister.
	db, err := gorm.Open(database.PoolDialector(link.Pool), &gorm.Config{Logger: logger.Discard})
	noError(t, err)
	sources := map[string]idempotency.SourceConfig{"shop": {RetryHorizon: time.Hour}}
	noError(t, db.Use(idempotency.New(testdb.Configure(t, idempotency.Config{Sources: sources}))))
	tel := newTelemetry(t)
	tel.observeTable(db)

	link.SilenceAt(requests...)
	tel.metrics()
	time.Sleep(time.Minute)
	if link.IsWaiting() {
		return false
	}
	tel.wantPoints("idempotency.inbox.readable", points{"": 1})
	return true
}

func TestLastingProblemOfATableIsReportedOnce(t *testing.T) {
	handled := &handledErrors{}
	otel.SetErrorHandler(handled)
	database := testdb.Require(t)[0]
	dsn := database.DSN(t)
	synctest.Test(t, func(t *testing.T) {
		db, err := gorm.Open(database.Dialector(dsn), &gorm.Config{Logger: logger.Discard})
		noError(t, err)
		pool, err := db.DB()
		noError(t, err)
		defer pool.Close()
		noError(t, db.Use(idempotency.New(idempotency.Config{Isolation: sql.LevelReadCommitted})))
		noError(t, db.Exec("DROP TABLE idempotency_keys_failures").Error)
		tel := newTelemetry(t)
		tel.observeTable(db)
		for range 3 {
			tel.wantPoints("idempotency.failures.readable", points{"": 0})
			time.Sleep(time.Minute)
		}
		if got := handled.take(); len(got) != 1 || !strings.Contains(got[0], "the failures table") {
			t.Errorf("got the errors %q, want one about the failures table", got)
		}
	})
}
