package main

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/json"
	"net/http"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// Every delivery has this source and this payload.
const source = "bench"

var payload = []byte(`{"id":"evt_1","type":"order.paid","data":{"order":"o1","total":4200,"currency":"EUR","customer":"c1"}}`)

// newEvent returns an ID that is as random as real ones, so that keys are spread across the index.
func newEvent() string { return "evt_" + rand.Text() }

// order is the row that every handler writes.
type order struct {
	ID    uint `gorm:"primaryKey"`
	Event string
}

func placeOrder(tx *gorm.DB, event string) error { return tx.Create(&order{Event: event}).Error }

// deliverFunc handles one delivery.
type deliverFunc func(event string) error

// bare is the baseline: the write in a transaction, without idempotency.
func bare(db *gorm.DB) deliverFunc {
	return func(event string) error {
		return db.Transaction(func(tx *gorm.DB) error { return placeOrder(tx, event) })
	}
}

// handler specifies a handler's response.
type handler struct {
	response json.RawMessage
}

var defaultHandler = handler{response: json.RawMessage(`{"order_id":"o1","status":"recorded"}`)}

// library uses the library with its defaults.
func (h handler) library(db *gorm.DB) deliverFunc {
	return func(event string) error {
		_, err := idempotency.Do(db, source, event, payload, func(tx *gorm.DB) error {
			if err := placeOrder(tx, event); err != nil {
				return err
			}
			return idempotency.Respond(tx, http.StatusOK, h.response)
		})
		return err
	}
}

// onPgx processes a new event with a separate, minimal table, using only pgx. The statements come from the article on
// which the project is based.
func (h handler) onPgx(pool *pgxpool.Pool) deliverFunc {
	return func(event string) error {
		ctx := context.Background()
		digest := sha256.Sum256(payload)
		return pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error {
			var won string
			err := tx.QueryRow(ctx, `INSERT INTO webhook_idempotency (source, event_id, payload_digest) VALUES ($1, $2, $3)
				ON CONFLICT (source, event_id) DO NOTHING RETURNING event_id`, source, event, digest[:]).Scan(&won)
			if err != nil {
				return err
			}
			var id int64
			if err := tx.QueryRow(ctx, `INSERT INTO orders (event) VALUES ($1) RETURNING id`, event).Scan(&id); err != nil {
				return err
			}
			_, err = tx.Exec(ctx, `UPDATE webhook_idempotency SET response_status = $1, response_body = $2, completed_at = now()
				WHERE source = $3 AND event_id = $4 AND completed_at IS NULL`, http.StatusOK, string(h.response), source, event)
			return err
		})
	}
}
