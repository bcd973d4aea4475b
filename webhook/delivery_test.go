package webhook_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// GitHub never delivers again by itself, so what the database fails for a moment is mended while GitHub waits.
func TestWhatTheDatabaseFailsIsMended(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		fails func(tx *gorm.DB) error
		runs  int
		gone  bool // the sender
	}{
		"a deadlock":        {func(tx *gorm.DB) error { return tx.Exec("DO $$ BEGIN RAISE SQLSTATE '40P01'; END $$").Error }, 2, false},
		"a restart":         {func(tx *gorm.DB) error { return tx.Exec("SELECT pg_terminate_backend(pg_backend_pid())").Error }, 2, false},
		"nobody waits":      {func(tx *gorm.DB) error { return tx.Exec("DO $$ BEGIN RAISE SQLSTATE '40P01'; END $$").Error }, 1, true},
		"the handler's own": {func(*gorm.DB) error { return errors.New("the bank is closed") }, 1, false},
		"another service":   {func(*gorm.DB) error { return &net.OpError{Op: "read", Err: errors.New("connection reset")} }, 1, false},
		"a mistake":         {func(tx *gorm.DB) error { return tx.Exec("SELECT nonsense").Error }, 1, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			db := open(t)
			ctx, leave := context.WithCancel(t.Context())
			defer leave()
			runs := 0
			handler := webhook.Handler(db, webhook.GitHub(secret), func(tx *gorm.DB, event webhook.Event) error {
				if err := tx.Create(&payment{ID: event.ID}).Error; err != nil {
					return err
				}
				if runs++; runs > 1 {
					return nil
				}
				if c.gone {
					leave()
				}
				return c.fails(tx)
			})
			w := httptest.NewRecorder()
			handler.ServeHTTP(w, gormtest.GitHub(1).Request(secret).WithContext(ctx))
			var payments int64
			if err := db.Model(&payment{}).Count(&payments).Error; err != nil || payments != int64(c.runs-1) {
				t.Errorf("%d payments: %v", payments, err)
			}
			if mended := w.Code == http.StatusOK; runs != c.runs || mended != (c.runs > 1) {
				t.Errorf("%d runs, answered %d", runs, w.Code)
			}
		})
	}
}

// While the database is stuck, a delivery ends with its sender's patience, and holds neither memory nor a connection
// any longer.
func TestDeliveriesEndWithTheirSenders(t *testing.T) {
	t.Parallel()
	db := open(t)
	stuck := db.Begin()
	defer stuck.Rollback()
	if err := stuck.Exec("LOCK TABLE idempotency_keys").Error; err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	free := time.AfterFunc(30*time.Second, func() { stuck.Rollback() })
	w := httptest.NewRecorder()
	responded := make(chan struct{})
	go func() {
		defer close(responded)
		webhook.Handler(db, webhook.GitHub(secret), store).ServeHTTP(w, gormtest.GitHub(1).Request(secret).WithContext(ctx))
	}()
	awaitLockWaiter(t, db)
	cancel()
	<-responded
	if !free.Stop() || w.Code != http.StatusInternalServerError {
		t.Errorf("the delivery has waited for the database, or was answered %d", w.Code)
	}
}

// awaitLockWaiter returns once a session of the PostgreSQL database is waiting for a lock.
func awaitLockWaiter(t *testing.T, db *gorm.DB) {
	t.Helper()
	const query = "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock')"
	deadline := time.Now().Add(20 * time.Second)
	for waiting := false; !waiting; time.Sleep(2 * time.Millisecond) {
		if err := db.Raw(query).Scan(&waiting).Error; err != nil || time.Now().After(deadline) {
			t.Fatalf("no session is waiting for a lock: %v", err)
		}
	}
}

// Skip answers an event and does not store it, so that another endpoint's delivery can take effect.
func TestSkip(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		for _, skips := range []bool{true, false, true} {
			w := httptest.NewRecorder()
			webhook.Handler(db, webhook.GitHub(secret), func(tx *gorm.DB, event webhook.Event) error {
				if skips {
					return webhook.Skip
				}
				return tx.Create(&payment{ID: event.ID}).Error
			}).ServeHTTP(w, gormtest.GitHub(1).Request(secret))
			if w.Code != http.StatusOK || w.Body.Len() > 0 {
				t.Errorf("skips: %v: %d %s", skips, w.Code, w.Body)
			}
		}
		var payments int64
		if err := db.Model(&payment{}).Count(&payments).Error; err != nil || payments != 1 {
			t.Errorf("%d payments: %v", payments, err)
		}
		w := httptest.NewRecorder()
		if webhook.Error(w, gormtest.GitHub(1).Request(secret), webhook.Skip); w.Code != http.StatusOK || w.Body.Len() > 0 {
			t.Errorf("by Error: %d %s", w.Code, w.Body)
		}
	})
}

// Each event that failed or was refused leaves one line, by which an operator finds it, and is observed.
func TestEachFailureLeavesALine(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		var observed []idempotency.Kind
		db := open(t)
		config := idempotency.Config{Observe: func(_ context.Context, o idempotency.Observation) { observed = append(observed, o.Kind) }}
		db, err := gorm.Open(db.Dialector, &gorm.Config{Plugins: map[string]gorm.Plugin{"idempotency": idempotency.New(config)}})
		if err != nil {
			t.Fatal(err)
		}
		var lines bytes.Buffer
		db.Logger = logger.New(log.New(&lines, "", 0), logger.Config{LogLevel: logger.Warn})
		handler := webhook.Handler(db, webhook.GitHub(secret), func(_ *gorm.DB, event webhook.Event) error {
			switch event.ID {
			case "fails":
				return errors.New("the bank is closed")
			case "panics":
				panic(http.ErrAbortHandler)
			case "another's":
				return webhook.Skip
			}
			return nil
		})
		for _, c := range []struct {
			id, body, signed string
			status           int
			says             string
			kind             idempotency.Kind
		}{
			{"fine", "{}", "{}", 200, "", idempotency.Executed},
			{"fine", "[]", "[]", 422, `event "fine" of source "github" was answered 422: `, idempotency.Mismatch},
			{"fails", "{}", "{}", 500, `event "fails" of source "github" was answered 500: webhook: the handler failed: the bank is closed`, idempotency.Failed},
			{"panics", "{}", "{}", 0, `event "panics" of source "github" was answered 0: the handler has panicked`, idempotency.Failed},
			{"another's", "{}", "{}", 200, "", idempotency.Declined},
			{"forged", "{}", "[]", 401, `source "github" was answered 401: webhook: the signature`, idempotency.Refused},
			{"", "{}", "{}", 400, `source "github" was answered 400: `, idempotency.Refused},
			{strings.Repeat("long", 300), "{}", "{}", 400, "was answered 400: ", idempotency.Refused},
		} {
			lines.Reset()
			observed = nil
			r := httptest.NewRequest(http.MethodPost, "/hook", strings.NewReader(c.body))
			r.Header.Set("X-Github-Delivery", c.id)
			r.Header.Set("X-Hub-Signature-256", fmt.Sprintf("sha256=%x", sign("", c.signed)))
			w := httptest.NewRecorder()
			func() {
				defer func() {
					if recover() != nil {
						w.Code = 0
					}
				}()
				handler.ServeHTTP(w, r)
			}()
			if w.Code != c.status || fmt.Sprint(observed) != fmt.Sprint([]idempotency.Kind{c.kind}) {
				t.Errorf("%.9s: %d, observed %v", c.id, w.Code, observed)
			}
			if got := lines.String(); !strings.Contains(got, c.says) || strings.Count(got, "webhook: POST /hook: ") != min(len(c.says), 1) {
				t.Errorf("%.9s: the log has %q", c.id, got)
			}
		}
	})
}
