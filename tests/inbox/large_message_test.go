//go:build exhaustive

package inbox_test

import (
	"bytes"
	"errors"
	"net/http"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// In a string literal, these bytes take twice the space.
const escapedBytes = "\x00\"'\\\n"

func TestMessageThatFitsOnlyUnescapedIsProcessed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		size := min(a.maxAllowedPacket()-32<<10, inbox.MaxMessageBytes)
		body := bytes.Repeat([]byte(escapedBytes), size/len(escapedBytes))
		a.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error {
			if !bytes.Equal(m.Body, body) {
				return errors.New("the body has changed")
			}
			return storeMessage(tx, m)
		})
		add := func(db *gorm.DB, id string) error { return a.Add(db, inbox.Message{Source: jobs, ID: id, Body: body}) }
		inHandler := func(id string, handler func(*gorm.DB) error) error {
			_, err := idempotency.Do(a.db, "outer", id, nil, handler)
			return err
		}

		requireNoError(t, add(a.db, "a"))
		requireNoError(t, a.db.Transaction(func(tx *gorm.DB) error { return add(tx, "b") }))
		requireNoError(t, inHandler("tx", func(tx *gorm.DB) error { return add(tx, "c") }))
		requireNoError(t, inHandler("store", func(tx *gorm.DB) error { return add(a.db.WithContext(tx.Statement.Context), "d") }))
		a.drain()
		a.requireEmpty()
		a.requireOrders("a", "b", "c", "d")
	}, testdb.MySQL)
}

func TestDeadLetterThatFitsOnlyUnescapedIsKept(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		sender := webhook.GitHub(secret)
		sender.MaxBody = inbox.MaxMessageBytes
		sender.OrderingKey = func(webhook.Event) (string, error) { return "", errHandler }
		body := `"` + strings.Repeat(`\"`, 13<<20/2) + `"`
		requireStatus(t, serve(a.Webhook(sender, storeEvent), gitHubRequest(t, "a", body)), http.StatusInternalServerError)
		a.requireCounts(0, 1)
	}, testdb.MySQL)
}

func TestWebhookThatIsTooLargeIsListedAsFailed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		size := inbox.MaxMessageBytes
		if testdb.Of(t).Has(testdb.MySQL) {
			size = min(size, a.maxAllowedPacket())
		}
		body := `"` + strings.Repeat("x", size) + `"`
		sender := webhook.GitHub(secret)
		sender.MaxBody = 2 * inbox.MaxMessageBytes

		requireStatus(t, serve(a.Webhook(sender, storeEvent), gitHubRequest(t, "a", body)), http.StatusRequestEntityTooLarge)
		var ids []string
		eventually(t, "the failure is recorded", func() bool {
			failures := a.db.Table("idempotency_keys_failures").Where("source = 'github' AND reason LIKE '%too large%'")
			requireNoError(t, failures.Pluck("event_id", &ids).Error)
			return len(ids) == 1
		})
	})
}
