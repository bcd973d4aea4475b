package main

import (
	"bytes"
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"sync"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// overHTTP compares webhook.Handler with a handler that reads and verifies requests itself, over loopback. It also
// measures other events during a burst of 1,000 duplicates of one slow event.
func (b *bench) overHTTP() (*table, error) {
	t := &table{Title: "Webhooks over HTTP", Columns: []string{
		"custom handler, ms", "webhook.Handler ÷ custom handler", "duplicate ÷ new event", "new event, burst ÷ no burst",
	}}
	return t, b.forEachSetting([]setting{{connections: 8}}, func(d *database, c *clients, s setting) error {
		verify := webhook.HMAC("Signature", "", hex.EncodeToString, "secret")
		sender := webhook.Sender{Source: source, ID: webhook.FieldID("id"), Verify: func(header http.Header, body []byte) error {
			_ = verify(header, body) // Verifying a wrong signature takes just as long.
			return nil
		}}
		endpoint := httptest.NewServer(webhook.Handler(c.pipelined, sender, func(tx *gorm.DB, event webhook.Event) error {
			if event.ID == "slow" {
				time.Sleep(time.Second)
				return nil
			}
			return placeOrder(tx, event.ID)
		}))
		defer endpoint.Close()
		custom := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, 1<<20))
			_ = verify(r.Header, body)
			var event struct {
				ID string `json:"id"`
			}
			if err != nil || json.Unmarshal(body, &event) != nil {
				w.WriteHeader(http.StatusBadRequest)
				return
			}
			_, err = idempotency.Do(c.pipelined.WithContext(r.Context()), source, event.ID, body, func(tx *gorm.DB) error {
				return placeOrder(tx, event.ID)
			})
			if err != nil {
				w.WriteHeader(http.StatusInternalServerError)
			}
		}))
		defer custom.Close()
		client := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 1000}}
		post := func(url string) deliverFunc {
			return func(event string) error {
				response, err := client.Post(url, "application/json", bytes.NewReader(fmt.Appendf(nil, `{"id":%q}`, event)))
				if err != nil {
					return err
				}
				defer func() { _ = response.Body.Close() }()
				_, err = io.Copy(io.Discard, response.Body)
				unexpectedStatus := response.StatusCode != http.StatusOK && event != "slow"
				if err != nil || unexpectedStatus {
					return fmt.Errorf("%s: %s, %w", event, response.Status, err)
				}
				return nil
			}
		}
		fresh := func(url string) variant {
			return func() (float64, error) { return meanLatency(s.connections, d.newEvents(b.deliveries), post(url)) }
		}
		processed := d.newEvents(b.deliveries)
		replays := func() (float64, error) { return meanLatency(s.connections, processed, post(endpoint.URL)) }
		duringBurst := func() (float64, error) {
			if err := idempotency.Forget(context.Background(), c.gorm, source, "slow"); err != nil && !errors.Is(err, idempotency.ErrKeyNotFound) {
				return 0, err
			}
			var duplicates sync.WaitGroup
			defer duplicates.Wait()
			for range min(1000, 5*b.deliveries) {
				duplicates.Go(func() { _ = post(endpoint.URL)("slow") })
			}
			time.Sleep(100 * time.Millisecond) // Wait for the duplicates to arrive.
			return fresh(endpoint.URL)()
		}
		took, err := b.compare(fresh(custom.URL), fresh(endpoint.URL), replays, duringBurst)
		if err != nil {
			return err
		}
		t.add(s.String(), spreadOf(took[0]), ratio(took[1], took[0]), ratio(took[2], took[1]), ratio(took[3], took[1]))
		return nil
	})
}
