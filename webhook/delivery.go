package webhook

import (
	"errors"
	"fmt"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// delivery is a request that takes effect once.
type delivery struct {
	source, id      string
	earlierID       string // id under which an earlier version has stored the event; "" or id: none
	earlierIDShared bool   // the earlier id, by events of different payloads
	body            []byte // that the handler reads
	payload         []byte // that has to be the same each time
	redacted        bool   // the payload cannot match a stored digest of the original
	opts            []idempotency.Option
	handlerRunsOnce bool // the handler can run once: some routers go on behind it, and would run nothing the second time
}

// run makes a delivery whose event handle handles, once.
type run func(handle func(tx *gorm.DB) error) (*idempotency.Result, error)

// errEarlier: an earlier version works on the event at this moment.
var errEarlierInFlight = fmt.Errorf("%w under its earlier id", idempotency.ErrInFlight)

// do claims the delivery's id and runs handle, as [idempotency.Do] does. An event that an earlier version has stored
// under another id has the answer that was given then: before is that.
func (d delivery) do(db *gorm.DB, handle func(tx *gorm.DB) error) (result *idempotency.Result, err error) {
	var before *idempotency.Result
	claimed := false
	result, err = idempotency.Do(db, d.source, d.id, d.payload, func(tx *gorm.DB) error {
		claimed = true
		if d.earlierID == "" || d.earlierID == d.id {
			return handle(tx)
		}
		before, err = idempotency.Replay(tx, d.source, d.earlierID, d.payload, d.opts...)
		switch {
		case err == nil:
			return idempotency.RespondRaw(tx, before.Status, before.Header, before.Body)
		case errors.Is(err, idempotency.ErrKeyNotFound), d.earlierIDShared && errors.Is(err, idempotency.ErrDigestMismatch):
			return handle(tx)
		case errors.Is(err, idempotency.ErrInFlight):
			return errEarlierInFlight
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
