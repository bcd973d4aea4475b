// Package sqlbase has the SQL and the scanning that are identical in MySQL and SQLite. It never asks which database it
// is on: packages mysql and sqlite decide which statements to send, and in which transaction.
//
// It may import GORM, package store and the packages under internal/sqlconn.
package sqlbase

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Table runs the shared statements on one key table.
//
// A parameter named suffix is appended to a query's WHERE clause. MySQL uses it for a locking clause.
type Table struct {
	// Name is the table's quoted name.
	Name string

	// WrapError adds the name of the operation, and a hint if there is one, to the error of a statement. It returns nil
	// for nil.
	WrapError func(operation string, err error) error
}

// Get returns the whole row of a key, or nil.
func (t Table) Get(ctx context.Context, e store.Executor, key store.Key) (*store.Record, error) {
	return t.get(ctx, e, key, "")
}

// Find returns the part of a key's row that a delivery needs, or nil.
func (t Table) Find(ctx context.Context, e store.Executor, key store.Key, suffix string) (*store.Row, error) {
	record, err := t.get(ctx, e, key, suffix)
	if err != nil || record == nil {
		return nil, err
	}
	return rowOf(record)
}

func (t Table) get(ctx context.Context, e store.Executor, key store.Key, suffix string) (*store.Record, error) {
	var found *store.Record
	scan := func(rows *sql.Rows) (err error) {
		found, err = scanRecord(rows)
		return err
	}
	if err := e.Query(ctx, scan, LookupStatement(t.Name)+suffix, key.Source, key.EventID); err != nil {
		return nil, t.WrapError("look up key", err)
	}
	return found, nil
}

// scanRecord reads a row of LookupStatement.
func scanRecord(rows *sql.Rows) (*store.Record, error) {
	var (
		record                            store.Record
		hasBody                           bool
		claimedAt, completedAt, expiresAt *Time
	)
	err := rows.Scan(&record.Digest, &record.Status, (*[]byte)(&record.Header), &hasBody, &record.Body,
		&claimedAt, &completedAt, &expiresAt)
	if err != nil {
		return nil, err
	}
	if hasBody && record.Body == nil { // Some drivers return nil for an empty blob.
		record.Body = []byte{}
	}
	record.ClaimedAt = time.Time(*claimedAt)
	record.CompletedAt = (*time.Time)(completedAt)
	record.ExpiresAt = (*time.Time)(expiresAt)
	return &record, nil
}

func rowOf(record *store.Record) (*store.Row, error) {
	row := &store.Row{
		Digest:    record.Digest,
		Response:  store.Response{Body: record.Body},
		ClaimedAt: record.ClaimedAt,
		Complete:  record.CompletedAt != nil,
	}
	if record.Status != nil {
		row.Response.Status = int(*record.Status)
	}
	if record.Header != nil && json.Unmarshal(record.Header, &row.Response.Header) != nil {
		// The decoder's error is dropped because it could quote the response.
		return nil, errors.New("idempotency: look up key: the stored response_header is not a JSON object of string arrays")
	}
	return row, nil
}

// In these databases some errors roll back the whole transaction while the connection continues without one. The keys
// are then gone, but COMMIT would succeed. So the completion fails unless it finds all of its keys.

// ErrKeyGone means that a transaction does not find a key that it has claimed.
var ErrKeyGone = errors.New("the handler or a trigger deleted or completed the claimed key, or an error ended the transaction")

// Complete completes the claimed keys, and stores the response if there is one. suffix follows the WHERE clause.
func (t Table) Complete(ctx context.Context, e store.Executor, source string, eventIDs []string, response store.Response, suffix string, suffixArgs ...any) error {
	args := slices.Concat(responseArgs(response), KeyArgs(source, eventIDs), suffixArgs)
	updated, err := e.Exec(ctx, CompleteStatement(t.Name, len(eventIDs))+suffix, args...)
	if err == nil && updated != int64(len(eventIDs)) {
		err = fmt.Errorf("%w: %d rows match the claimed keys, want %d", ErrKeyGone, updated, len(eventIDs))
	}
	return t.WrapError("store the response", err)
}

// responseArgs returns the status, the headers and the body. Each is an untyped nil if the response has none.
func responseArgs(response store.Response) []any {
	var status, header, body any
	if response.Status != 0 {
		status = response.Status
	}
	if response.Header != nil {
		header, _ = json.Marshal(response.Header) // Strings always marshal.
	}
	if response.Body != nil {
		body = response.Body
	}
	return []any{status, header, body}
}

// A plain DELETE would wait for an in-flight delivery and then delete the key that it has just committed. So a read
// first finds the committed claim, and the DELETE matches only that one.

// ClaimID distinguishes successive claims of the same key.
type ClaimID string

// claimIDColumn computes a ClaimID. It is hex-encoded because some drivers reformat times.
const claimIDColumn = "HEX(CAST(claimed_at AS CHAR))"

// Delete implements store.Store.Delete. It reads before the write transaction begins, because an SQLite transaction
// can wait for another writer only until its first read.
func (t Table) Delete(ctx context.Context, runInTx store.TxRunner, key store.Key) error {
	var claim ClaimID
	err := runInTx(ctx, store.ReadOnly, func(ctx context.Context, e store.Executor) (err error) {
		claim, err = t.FindClaim(ctx, e, key, "")
		return err
	})
	if err != nil {
		return err
	}
	if claim == "" {
		return store.ErrKeyNotFound
	}
	return runInTx(ctx, store.ReadWrite, func(ctx context.Context, e store.Executor) error { return t.DeleteClaim(ctx, e, key, claim) })
}

// FindClaim returns the ID of a key's claim, or "" if the key has no row.
func (t Table) FindClaim(ctx context.Context, e store.Executor, key store.Key, suffix string) (ClaimID, error) {
	var claim string
	scan := func(rows *sql.Rows) error { return rows.Scan(&claim) }
	query := "SELECT " + claimIDColumn + " FROM " + t.Name + whereKey + suffix
	if err := e.Query(ctx, scan, query, key.Source, key.EventID); err != nil {
		return "", t.WrapError("forget key", err)
	}
	return ClaimID(claim), nil
}

// DeleteClaim deletes a key if its claim has the given ID. Otherwise it returns store.ErrKeyNotFound.
func (t Table) DeleteClaim(ctx context.Context, e store.Executor, key store.Key, claim ClaimID) error {
	return t.deleteWhere(ctx, e, whereKey+" AND "+claimIDColumn+" = ?", key.Source, key.EventID, string(claim))
}

// DeleteAnyClaim deletes a key without a preceding read, so it also deletes one that commits while it waits. It returns
// store.ErrKeyNotFound if there is no such key.
func (t Table) DeleteAnyClaim(ctx context.Context, e store.Executor, key store.Key) error {
	return t.deleteWhere(ctx, e, whereKey, key.Source, key.EventID)
}

func (t Table) deleteWhere(ctx context.Context, e store.Executor, where string, args ...any) error {
	deleted, err := e.Exec(ctx, "DELETE FROM "+t.Name+where, args...)
	if err != nil {
		return t.WrapError("forget key", err)
	}
	if deleted == 0 {
		return store.ErrKeyNotFound
	}
	return nil
}

// In the statements below, table is a quoted name.

// ForcePrimaryKey follows the table's name, and is a comment to SQLite. Without it, MySQL would scan all of a small
// table, and wait for every key that is locked.
const ForcePrimaryKey = " /*! FORCE INDEX (PRIMARY)*/"

// whereKey selects one key. Its arguments are the source and the event ID.
const whereKey = " WHERE source = ? AND event_id = ?"

// WhereKeys returns the WHERE clause for count keys of one source. Its arguments are those of [KeyArgs].
func WhereKeys(count int) string {
	return " WHERE source = ? AND event_id IN (?" + strings.Repeat(", ?", count-1) + ")"
}

// KeyArgs returns the arguments of [WhereKeys].
func KeyArgs(source string, eventIDs []string) []any {
	args := make([]any, 0, 1+len(eventIDs))
	args = append(args, source)
	for _, id := range eventIDs {
		args = append(args, id)
	}
	return args
}

// LookupStatement returns the query for the row of one key. Its arguments are the source and the event ID.
func LookupStatement(table string) string {
	return "SELECT payload_digest, response_status, response_header, response_raw IS NOT NULL, response_raw, " +
		"CAST(claimed_at AS CHAR), CAST(completed_at AS CHAR), CAST(expires_at AS CHAR) FROM " + table + whereKey
}

// LookupBatchStatement returns the query for the rows of count keys, without their responses.
func LookupBatchStatement(table string, count int) string {
	return "SELECT event_id, payload_digest, CAST(claimed_at AS CHAR), completed_at IS NOT NULL FROM " +
		table + ForcePrimaryKey + WhereKeys(count)
}

// CompleteStatement returns the UPDATE that completes count claimed keys. Its arguments are the status, the headers and
// the body, followed by those of [KeyArgs].
func CompleteStatement(table string, count int) string {
	return "UPDATE " + table + ForcePrimaryKey +
		" SET response_status = ?, response_header = ?, response_raw = ?, completed_at = claimed_at" +
		WhereKeys(count) + " AND completed_at IS NULL"
}

// TimeLayout is the format in which a time is written as text.
const TimeLayout = "2006-01-02 15:04:05.000000"

// Time scans one of the table's times, which are in UTC.
type Time time.Time

// Scan implements sql.Scanner.
func (t *Time) Scan(column any) error {
	switch value := column.(type) {
	case time.Time:
		*t = Time(value.UTC())
		return nil
	case string:
		return t.parse(value)
	case []byte:
		return t.parse(string(value))
	}
	return fmt.Errorf("cannot read a timestamp from type %T", column)
}

// storedTimeLayouts lists the library's layout first, then those that SQLite drivers use when other code writes a time.
// time.Parse also accepts a fraction of a second.
var storedTimeLayouts = []string{time.DateTime, time.DateTime + "Z07:00", time.RFC3339, time.DateTime + " -0700 MST"}

func (t *Time) parse(text string) error {
	text, _, _ = strings.Cut(text, " m=") // time.Time.String appends the monotonic clock.
	for _, layout := range storedTimeLayouts {
		if parsed, err := time.Parse(layout, text); err == nil {
			*t = Time(parsed.UTC())
			return nil
		}
	}
	return fmt.Errorf("cannot read a timestamp from %q", text)
}
