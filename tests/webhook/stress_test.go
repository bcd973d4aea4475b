//go:build exhaustive

package webhook_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// Each provider makes 1,000 deliveries, 20 per event. A tenth of the handler runs fail, and all database connections
// are terminated midway. Each event must insert one row and always get the same final status. GitHub instead delivers
// each of 1,000 events once, and never redelivers.
func TestStressEachSender(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	const deliveries = 1000
	for name, s := range senders {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			db := open(t)
			pool, err := db.DB()
			if err != nil {
				t.Fatal(err)
			}
			pool.SetMaxOpenConns(8)
			// The primary key would hide an event that is processed twice.
			if err := db.Exec("ALTER TABLE payments DROP CONSTRAINT payments_pkey").Error; err != nil {
				t.Fatal(err)
			}
			events := 50
			redelivers := true
			if name == "github" {
				events = deliveries
				redelivers = false
			}
			var runs atomic.Int32
			handler := webhook.Handler(db, s.sender, func(tx *gorm.DB, event webhook.Event) error {
				if runs.Add(1) == 30 { // By this run, all workers are busy.
					return tx.Exec("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = current_database()").Error
				}
				if err := store(tx, event); err != nil {
					return err
				}
				if rand.N(10) > 0 {
					return nil
				}
				if redelivers {
					return errors.New("the bank is closed")
				}
				return tx.Exec("DO $$ BEGIN RAISE SQLSTATE '40P01'; END $$").Error
			})
			var workers sync.WaitGroup
			var outcomes sync.Map
			deliver := func(event int) {
				id := fmt.Sprintf("%s-%d", strings.ReplaceAll(name, " ", "-"), event)
				body := fmt.Sprintf(`{"id":%q,"event_id":%[1]q,"amount":42}`, id)
				for {
					r := httptest.NewRequest(http.MethodPost, "/", strings.NewReader(body))
					s.sign(r, id, body, time.Now())
					w := httptest.NewRecorder()
					handler.ServeHTTP(w, r)
					if w.Code < 500 || !redelivers {
						outcomes.Store(fmt.Sprint(event, " ", w.Code), true)
						return
					}
				}
			}
			for worker := range 20 {
				workers.Go(func() {
					for n := worker; n < deliveries; n += 20 {
						deliver(n % events)
					}
				})
			}
			workers.Wait()
			requirePaymentCount(t, db, events)
			outcomes.Range(func(outcome, _ any) bool {
				if !strings.HasSuffix(outcome.(string), " 200") {
					t.Errorf("got event and status %q, want status 200", outcome)
				}
				return true
			})
		})
	}
}
