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

	"github.com/gorm-idempotency/idempotency/webhook"
)

// For each sender: 1,000 deliveries, 20 of an event, a tenth of the handlers failing, and every connection to the
// database ended in between. Each event has one effect and one answer. GitHub delivers each of 1,000 events once, and
// never again.
func TestStormOfEachSender(t *testing.T) {
	t.Parallel()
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
			if err := db.Exec("ALTER TABLE payments DROP CONSTRAINT payments_pkey").Error; err != nil { // it would hide a second effect
				t.Fatal(err)
			}
			events, redelivers := 50, true
			if name == "github" {
				events, redelivers = deliveries, false
			}
			var runs atomic.Int32
			handler := webhook.Handler(db, s.sender, func(tx *gorm.DB, event webhook.Event) error {
				if runs.Add(1) == 30 { // the storm is under way
					return tx.Exec("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = current_database()").Error
				}
				if err := store(tx, event); err != nil || rand.N(10) > 0 {
					return err
				}
				if redelivers {
					return errors.New("the bank is closed")
				}
				return tx.Exec("DO $$ BEGIN RAISE SQLSTATE '40P01'; END $$").Error
			})
			var senders sync.WaitGroup
			var answers sync.Map
			deliver := func(event int) {
				id := fmt.Sprintf("%s-%d", strings.ReplaceAll(name, " ", "-"), event)
				body := fmt.Sprintf(`{"id":%q,"event_id":%[1]q,"amount":42}`, id)
				for {
					r := httptest.NewRequest(http.MethodPost, "/", strings.NewReader(body))
					s.sign(r, id, body, time.Now())
					w := httptest.NewRecorder()
					handler.ServeHTTP(w, r)
					if w.Code < 500 || !redelivers {
						answers.Store(fmt.Sprint(event, " ", w.Code), true)
						return
					}
				}
			}
			for worker := range 20 {
				senders.Go(func() {
					for n := worker; n < deliveries; n += 20 {
						deliver(n % events)
					}
				})
			}
			senders.Wait()
			var payments int64
			if err := db.Model(&payment{}).Count(&payments).Error; err != nil || int(payments) != events {
				t.Errorf("%d effects of %d events: %v", payments, events, err)
			}
			answers.Range(func(answer, _ any) bool {
				if !strings.HasSuffix(answer.(string), " 200") {
					t.Errorf("event %s", answer)
				}
				return true
			})
		})
	}
}
