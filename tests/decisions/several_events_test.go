package decisions

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"regexp"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func TestLoopOverSeveralEventsMatchesTheManual(t *testing.T) {
	t.Parallel()
	source, err := os.ReadFile("several_events_test.go")
	fixture.RequireNoError(t, err)
	manual, err := os.ReadFile("../../docs/reference/transactions.md")
	fixture.RequireNoError(t, err)
	printed := regexp.MustCompile("(?s)## Calls inside an existing transaction\n.*?```go(.*?)```").FindSubmatch(manual)[1]
	if !strings.Contains(strings.ReplaceAll(string(source), "\t", ""), strings.ReplaceAll(string(printed), "\t", "")) {
		t.Errorf("this file does not have the manual's loop:%s", printed)
	}
}

func TestDocumentedLoopKeepsTheNeighboursOfASkip(t *testing.T) {
	t.Parallel()
	secondIsSkipped := func(name string) []listedEvent {
		return []listedEvent{{ID: name + "1", OrderID: name}, {ID: name + "2"}, {ID: name + "3", OrderID: name}}
	}
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, runDocumentedLoop(t.Context(), db, secondIsSkipped("alone")))
		fixture.RequireNoError(t, fixture.ViaRetryingHandler(db, "e", func(tx *gorm.DB) error {
			return runDocumentedLoop(tx.Statement.Context, tx, secondIsSkipped("webhook"))
		}))
		fixture.AssertOrderCount(t, db, "alone", 2)
		fixture.AssertOrderCount(t, db, "webhook", 2)
		fixture.AssertKeyCount(t, db, "sendgrid", 4)
	})
}

func TestRequestWithSeveralEventsProcessesEachOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		sender := fixture.TrustedSender
		sender.ID = hashOfBody
		endpoint := webhook.Handler(db, sender, func(tx *gorm.DB, request webhook.Event) error {
			var texts []json.RawMessage
			if err := request.Decode(&texts); err != nil {
				return err
			}
			events := make([]listedEvent, len(texts))
			for i, text := range texts {
				events[i].Raw = text
				fixture.RequireNoError(t, json.Unmarshal(text, &events[i]))
			}
			return runDocumentedLoop(tx.Statement.Context, tx, events)
		})

		for _, body := range []string{
			`[{"id": "1", "order_id": "a"}, {"order_id": "b"}]`,
			`[{"id": "1", "order_id": "a"}, {"order_id": "b"}]`,
			`[{"id": "1", "order_id": "a", "redelivery": true}, {"order_id": "b"}]`,
			`[{"id": "1", "order_id": "a"}, {"order_id": "b"}, {"id": "3", "order_id": "c"}, {"order_id": "d"}]`,
		} {
			response := httptest.NewRecorder()
			endpoint.ServeHTTP(response, httptest.NewRequestWithContext(t.Context(), http.MethodPost, "/", strings.NewReader(body)))
			if response.Code != http.StatusOK {
				t.Errorf("%s: got status %d, want 200", body, response.Code)
			}
		}
		for _, order := range []string{"a", "b", "c", "d"} {
			fixture.AssertOrderCount(t, db, order, 1)
		}
	})
}

// listedEvent is one of several events in a request.
type listedEvent struct {
	ID      string `json:"id"`
	OrderID string `json:"order_id"`
	Raw     []byte `json:"-"`
}

func hashOfBody(_ http.Header, body []byte) (string, error) {
	return fmt.Sprintf("%x", sha256.Sum256(body)), nil
}

func runDocumentedLoop(ctx context.Context, db *gorm.DB, events []listedEvent) (err error) {
	type Order struct {
		ID string `gorm:"column:event"`
	}
	event := struct{ Events []listedEvent }{events}
	err = db.WithContext(ctx).Transaction(func(tx *gorm.DB) error {
		for _, e := range event.Events {
			id := cmp.Or(e.ID, fmt.Sprintf("%x", sha256.Sum256(e.Raw)))
			_, err := idempotency.Do(tx, "sendgrid", id, e.Raw, func(tx *gorm.DB) error {
				if e.OrderID == "" {
					return idempotency.ErrSkip
				}
				return tx.Create(&Order{ID: e.OrderID}).Error
			})
			if errors.Is(err, idempotency.ErrSkip) || errors.Is(err, idempotency.ErrDigestMismatch) {
				log.Printf("event %s is not processed: %v", id, err)
				continue // These concern only this event. Returning them would roll back the others.
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
	return err
}
