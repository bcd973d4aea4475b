package sqlbase

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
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
