package webhook

import (
	"context"
	"errors"
	"fmt"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// delivery is a request that takes effect once.
type delivery struct {
	source, id string
	earlier    string // id under which an earlier version has stored the event; "" or id: none
	shared     bool   // the earlier id, by events of different payloads
	body       []byte // that the handler reads
	payload    []byte // that has to be the same each time
	redacted   bool   // the payload cannot match a stored digest of the original
	opts       []idempotency.Option
	single     bool // the handler can run once: some routers go on behind it, and would run nothing the second time
}

// run makes a delivery whose event handle handles, once.
type run func(handle func(tx *gorm.DB) error) (*idempotency.Result, error)

// errEarlier: an earlier version works on the event at this moment.
var errEarlier = fmt.Errorf("%w under its earlier id", idempotency.ErrInFlight)

// do claims the delivery's id and runs handle, as [idempotency.Do] does. An event that an earlier version has stored
// under another id has the answer that was given then: before is that.
func (d delivery) do(db *gorm.DB, handle func(tx *gorm.DB) error) (result *idempotency.Result, err error) {
	var before *idempotency.Result
	claimed := false
	result, err = idempotency.Do(db, d.source, d.id, d.payload, func(tx *gorm.DB) error {
		claimed = true
		if d.earlier == "" || d.earlier == d.id {
			return handle(tx)
		}
		before, err = idempotency.Replay(tx, d.source, d.earlier, d.payload, d.opts...)
		switch {
		case err == nil:
			return idempotency.RespondRaw(tx, before.Status, before.Header, before.Body)
		case errors.Is(err, idempotency.ErrKeyNotFound), d.shared && errors.Is(err, idempotency.ErrDigestMismatch):
			return handle(tx)
		case errors.Is(err, idempotency.ErrInFlight):
			return errEarlier
		}
		return err
	}, d.opts...)
	if d.redacted && !claimed && errors.Is(err, idempotency.ErrDigestMismatch) {
		return replayUnchecked(db, d.source, d.id)
	}
	if err == nil && before != nil {
		return before, nil
	}
	return result, err
}

const (
	// patience is how long a delivery that the database has failed is tried again, if its sender waits for so long.
	// GitHub waits for 10 seconds, and never comes back.
	patience   = 8 * time.Second
	firstPause = 50 * time.Millisecond
)

// insist makes a delivery again while the database fails it for a reason that passes, or an earlier version works on
// it, and its sender waits. In a transaction of other code it cannot begin anew.
//
// A sender that stops waiting ends the delivery until the handler begins, so that nobody's deliveries do not queue for
// a stuck database. It does not stop the handler: the next delivery gets the answer.
func (d delivery) insist(ctx context.Context, db *gorm.DB) run {
	return func(handle func(tx *gorm.DB) error) (*idempotency.Result, error) {
		began, joined := time.Now(), ctx.Value(protected{}) != nil
		for pause := firstPause; ; pause *= 2 {
			begun, cancel := context.WithCancel(context.WithoutCancel(ctx))
			begin := context.AfterFunc(ctx, cancel)
			var own error // of the handler, for another reason than the database
			ran := false
			result, err := d.do(db.WithContext(begun), func(tx *gorm.DB) error {
				begin()
				ran = true
				err := handle(tx)
				if idempotency.TransientError(tx.Statement.Context, err) == nil {
					own = err
				}
				return err
			})
			begin()
			// An attempt that has lost its connection holds the key until the server notices.
			held := pause > firstPause && errors.Is(err, idempotency.ErrInFlight)
			passes := own == nil && (held || idempotency.Transient(err)) || errors.Is(err, errEarlier)
			if !passes || joined || ran && d.single || time.Since(began)+pause > patience {
				return result, err
			}
			select {
			case <-time.After(pause):
			case <-ctx.Done():
				return result, err
			}
		}
	}
}
