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

// In these databases some errors roll back the whole transaction while the connection continues without one. The keys
// are then gone, but COMMIT would succeed. So each method in this file fails unless it finds all of its keys.

// ErrKeyGone means that a transaction does not find a key that it has claimed.
var ErrKeyGone = errors.New("the handler or a trigger deleted or completed the claimed key, or an error ended the transaction")

// Claim is the keys that one INSERT has claimed. Their claim time distinguishes them from the same keys claimed by
// another transaction.
type Claim struct {
	EventIDs []string
	At       time.Time
}

// Complete completes keys that were claimed without [Shortcuts], and stores the response if there is one.
func (t Table) Complete(ctx context.Context, e store.Executor, source string, claims []Claim, response store.Response) error {
	var eventIDs []string
	for _, claim := range claims {
		eventIDs = append(eventIDs, claim.EventIDs...)
	}
	args := append(responseArgs(response), KeyArgs(source, eventIDs)...)
	updated, err := e.Exec(ctx, CompleteStatement(t.Name, len(eventIDs)), args...)
	if err == nil {
		err = checkFound(updated, eventIDs)
	}
	return t.WrapError("store the response", err)
}

// Respond stores the response of a single key that was claimed with [Shortcuts].
func (t Table) Respond(ctx context.Context, e store.Executor, source string, claim Claim, response store.Response) error {
	args := append(responseArgs(response), source, claim.EventIDs[0], claim.At.Format(TimeLayout))
	updated, err := e.Exec(ctx, RespondStatement(t.Name), args...)
	if err == nil {
		err = checkFound(updated, claim.EventIDs)
	}
	return t.WrapError("store the response", err)
}

// Verify looks for keys that were claimed with [Shortcuts] and get no response. It sends nothing if the statements of
// the handler cannot have removed them. history may be nil.
func (t Table) Verify(ctx context.Context, e store.Executor, source string, claims []Claim, history store.TxHistory) error {
	if history != nil && !history.MayHaveLostKeys() {
		return nil
	}
	for _, claim := range claims {
		var found int64
		scan := func(rows *sql.Rows) error { return rows.Scan(&found) }
		args := append(KeyArgs(source, claim.EventIDs), claim.At.Format(TimeLayout))
		err := e.Query(ctx, scan, verifyStatement(t.Name, len(claim.EventIDs)), args...)
		if err == nil {
			err = checkFound(found, claim.EventIDs)
		}
		if err != nil {
			return t.WrapError("verify the claim", err)
		}
	}
	return nil
}

func checkFound(found int64, eventIDs []string) error {
	if found != int64(len(eventIDs)) {
		return fmt.Errorf("%w: %d rows match the claimed keys, want %d", ErrKeyGone, found, len(eventIDs))
	}
	return nil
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
