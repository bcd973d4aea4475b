package sqlbase

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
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
		return nil, errors.New("idempotency: look up key: the stored headers are not an object of arrays of strings")
	}
	return row, nil
}

// Complete stores the response for the claimed keys, and fails unless it finds all of them.
//
// It must run even if there is no response. In these databases some errors roll back the whole transaction while the
// connection continues without one. The keys are then gone, but COMMIT would succeed.
func (t Table) Complete(ctx context.Context, e store.Executor, source string, eventIDs []string, response store.Response) error {
	args := append(responseArgs(response), KeyArgs(source, eventIDs)...)
	updated, err := e.Exec(ctx, CompleteStatement(t.Name, len(eventIDs)), args...)
	if err == nil && updated != int64(len(eventIDs)) {
		err = fmt.Errorf("the handler, or a trigger, deleted the claimed key or answered it, "+
			"or an error has ended the transaction: %d rows match the claimed keys, want %d", updated, len(eventIDs))
	}
	return t.WrapError("store the answer", err)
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
