package main

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"net/http"
	"strings"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// keySQL holds the hand-written INSERT statements of one SQL dialect. They claim keys in the library's table and skip
// duplicates. Like the library, they set completed_at, which other transactions see only after the commit.
type keySQL struct {
	// claim inserts one key.
	claim string
	// claimBatch has a placeholder for a comma-separated list with one batchRow per key.
	claimBatch, batchRow string
}

const (
	intoKeys = " INTO idempotency_keys (source, event_id, payload_digest, claimed_at, completed_at, expires_at) "

	postgresRow = "(?, ?, ?, now(), now(), now() + interval '30 days')"
	mysqlRow    = "(?, ?, ?, UTC_TIMESTAMP(6), UTC_TIMESTAMP(6), UTC_TIMESTAMP(6) + INTERVAL 30 DAY)"
	sqliteTimes = "datetime(), datetime(), datetime('now', '+30 days')"
)

var (
	postgresSQL = keySQL{
		claim:      "INSERT" + intoKeys + "VALUES " + postgresRow + " ON CONFLICT DO NOTHING",
		claimBatch: "INSERT" + intoKeys + "VALUES %s ON CONFLICT DO NOTHING",
		batchRow:   postgresRow,
	}
	mysqlSQL = keySQL{
		claim:      "INSERT IGNORE" + intoKeys + "VALUES " + mysqlRow,
		claimBatch: "INSERT IGNORE" + intoKeys + "VALUES %s",
		batchRow:   mysqlRow,
	}
	// With the times in each row of VALUES, SQLite would take almost twice as long for a batch.
	sqliteSQL = keySQL{
		claim:      "INSERT" + intoKeys + "VALUES (?, ?, ?, " + sqliteTimes + ") ON CONFLICT DO NOTHING",
		claimBatch: "INSERT" + intoKeys + "SELECT column1, column2, column3, " + sqliteTimes + " FROM (VALUES %s) WHERE true ON CONFLICT DO NOTHING",
		batchRow:   "(?, ?, ?)",
	}
)

// forBatch returns the statement for n keys.
func (s keySQL) forBatch(n int) string {
	return fmt.Sprintf(s.claimBatch, strings.Repeat(s.batchRow+", ", n-1)+s.batchRow)
}

// handWritten implements idempotency keys with raw SQL in a GORM transaction. Unlike the library, it lets a duplicate
// block in the server for as long as the first delivery runs, and does not check what the handler did.
type handWritten struct {
	db  *gorm.DB
	sql keySQL
}

func (h handWritten) withContext(ctx context.Context) idempotentApproach { return h.in(ctx) }

func (h handWritten) in(ctx context.Context) handWritten { return h.on(h.db.WithContext(ctx)) }

func (h handWritten) on(db *gorm.DB) handWritten {
	h.db = db
	return h
}

func (h handWritten) withoutResponse(event string) error {
	return h.once(event, func(tx *gorm.DB) error { return placeOrder(tx, event) })
}

func (h handWritten) withResponse(event string) error { return h.withSlowHandler(event, func() {}) }

func (h handWritten) withSlowHandler(event string, work func()) error {
	return h.once(event, func(tx *gorm.DB) error {
		work()
		if err := placeOrder(tx, event); err != nil {
			return err
		}
		return storeResponse(tx, event, defaultHandler.response)
	})
}

func (h handWritten) once(event string, process func(tx *gorm.DB) error) error {
	return h.onceFor(event, payload, process)
}

// onceFor runs claim in a transaction.
func (h handWritten) onceFor(event string, body []byte, process func(tx *gorm.DB) error) error {
	return h.db.Transaction(func(tx *gorm.DB) error { return h.claim(tx, event, body, process) })
}

// claim claims the event's key and calls process, or reads the stored response if the key exists.
func (h handWritten) claim(tx *gorm.DB, event string, body []byte, process func(tx *gorm.DB) error) error {
	digest := sha256.Sum256(body)
	claim := tx.Exec(h.sql.claim, source, event, digest[:])
	if claim.Error != nil {
		return claim.Error
	}
	if claim.RowsAffected == 0 {
		return readResponse(tx, event, digest[:])
	}
	return process(tx)
}

func storeResponse(tx *gorm.DB, event string, response []byte) error {
	return tx.Exec("UPDATE idempotency_keys SET response_status = ?, response_raw = ? WHERE source = ? AND event_id = ?",
		http.StatusOK, response, source, event).Error
}

func readResponse(tx *gorm.DB, event string, digest []byte) error {
	var storedDigest, body []byte
	var status *int
	err := tx.Raw("SELECT payload_digest, response_status, response_raw FROM idempotency_keys WHERE source = ? AND event_id = ?", source, event).
		Row().Scan(&storedDigest, &status, &body)
	if err != nil {
		return err
	}
	if !bytes.Equal(storedDigest, digest) {
		return fmt.Errorf("the event %s was delivered with a different payload", event)
	}
	return nil
}

var errDuplicateInBatch = errors.New("the batch has a duplicate")

// batch delivers the events together. If some are duplicates, it delivers them one by one.
func (h handWritten) batch(events []idempotency.Event) error {
	err := h.allNew(events, placeOrders)
	if !errors.Is(err, errDuplicateInBatch) {
		return err
	}
	for _, event := range events {
		if err := h.withoutResponse(event.ID); err != nil {
			return err
		}
	}
	return nil
}

// allNew claims all keys with one statement, and calls process. If some exist, it rolls back.
func (h handWritten) allNew(events []idempotency.Event, process func(*gorm.DB, []idempotency.Event) error) error {
	args := make([]any, 0, 3*len(events))
	for _, event := range events {
		digest := sha256.Sum256(event.Body)
		args = append(args, source, event.ID, digest[:])
	}
	return h.db.Transaction(func(tx *gorm.DB) error {
		claim := tx.Exec(h.sql.forBatch(len(events)), args...)
		if claim.Error != nil {
			return claim.Error
		}
		if claim.RowsAffected != int64(len(events)) {
			return errDuplicateInBatch
		}
		return process(tx, events)
	})
}
