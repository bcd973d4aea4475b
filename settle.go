package idempotency

import (
	"context"
	"crypto/sha256"
	"fmt"
	"slices"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/placeholder"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/verdict"
)

// Settle stores the keys of events without running a handler, so that their later deliveries are duplicates, whatever their payloads.
// Use it for an event that you resolve by hand, or that was processed before you adopted the plugin. [Forget] deletes such a key again.
//
// The transaction that stores a key also dismisses the event's failure, and deletes its pending messages and dead letters with their
// payloads, unless the database role may not read the inbox. The messages that they have held back continue. If db is in a transaction,
// Settle joins it, so that the keys commit together with your correction. Otherwise it commits up to 500 events at a time.
//
// Each ID must be exactly the one that deliveries use, including any spaces. A duplicate receives status 200 without a body, and
// [DoValue] returns [ErrSkip] for it. The key is kept for the source's retention, but for at least 91 days, which covers every
// webhook preset. If a provider can resend for longer, give its source a longer retention.
//
// # Results
//
// Settle returns one result per ID, in the same order, and an error if any of them has one.
//   - If Replayed is set, the event was already processed or settled, so do not correct it. Nothing was changed.
//   - Err is [ErrInFlight] if a delivery holds the key, or a worker of the inbox is running the event. Call Settle again later.
//     A function of [WithBefore] runs before its delivery holds the key, so Settle does not notice it.
//   - After an [InvalidKeyError] for any ID, no event was settled.
//
// The other errors are those of [DoBatch]. Settle is not a delivery, so it records no failures, and calls neither Config.Observe nor
// Config.Trace.
func Settle(ctx context.Context, db *gorm.DB, source string, ids ...string) ([]BatchResult, error) {
	s, err := newSettlement(ctx, db, source, ids)
	if err != nil {
		return slices.Repeat([]BatchResult{{Err: err}}, len(ids)), err
	}
	return s.process()
}

// settledDigest is the digest of a settled key. Version 0.19.0 does not know its name, and therefore accepts any payload too.
var settledDigest = Digest{Name: store.SettledDigestName, Sum: func([]byte) [sha256.Size]byte { return [sha256.Size]byte{} }}

// settlement is a call of Settle. It is a batch whose handler deletes the messages of its events, so it races with deliveries exactly
// as they do with each other. It need not delete a failure, which any key resolves.
type settlement struct{ *batchRequest }

func newSettlement(ctx context.Context, db *gorm.DB, source string, ids []string) (*settlement, error) {
	if !isOpened(db) {
		return nil, errNotOpened()
	}
	events := make([]Event, len(ids))
	for i, id := range ids {
		if err := validateSettledID(id); err != nil {
			return nil, fmt.Errorf("idempotency: nothing was settled, because of ID number %d: %w", i+1, err)
		}
		events[i].ID = id
	}
	s := &settlement{}
	b, err := newBatchRequest(db.WithContext(ctx), source, events, s.deleteMessages, []Option{WithDigest(settledDigest)})
	if err != nil {
		return nil, err
	}
	b.options.retention = b.plugin.retention.OfSettledKeys(source)
	b.batch.Handler = s
	s.batchRequest = b
	return s, nil
}

func validateSettledID(id string) error {
	if id == placeholder.UnknownID { // Its key would hide all later failures of such webhooks.
		return &InvalidKeyError{Field: "event id", Reason: "stands for all webhooks without a valid ID; discard their failure instead"}
	}
	return validateNewEventID(id)
}

// CheckDigest implements delivery.BatchHandler. There is no payload to compare.
func (*settlement) CheckDigest(int, store.Row) error { return nil }

// deleteMessages is the batch's handler. An error makes the batch try again with fewer events, until it has isolated the cause.
func (s *settlement) deleteMessages(tx *gorm.DB, fresh []Event) error {
	events := store.Events{Source: s.source}
	for _, event := range fresh {
		events.IDs = append(events.IDs, event.ID)
	}
	return txRunner(tx, s.store)(tx.Statement.Context, store.ReadWrite, func(ctx context.Context, e store.Executor) error {
		hasInbox, err := s.store.Catalog().HasInbox(store.ReadCatalog(ctx, e.Conn))
		if err != nil || !hasInbox {
			return err
		}
		return deleteFromInbox(ctx, e, s.store.Inbox(), events)
	})
}

// errMessageRunning is needed because a worker's external call does not hold the event's key.
var errMessageRunning = fmt.Errorf(`%w: a worker has started the event's message; if that worker was killed, first run "idempotency cancel --force"`,
	ErrInFlight)

func deleteFromInbox(ctx context.Context, e store.Executor, inbox store.InboxSettler, events store.Events) error {
	orderingKeys, err := inbox.OrderingKeysOf(ctx, e, events)
	if hasMessages := len(orderingKeys) > 0; err != nil || !hasMessages {
		return err
	}
	if err := inbox.DeleteUnreserved(ctx, e, events); err != nil {
		return err
	}
	remaining, err := inbox.OrderingKeysOf(ctx, e, events)
	if err != nil {
		return err
	}
	if len(remaining) > 0 {
		return errMessageRunning
	}
	for _, orderingKey := range orderingKeys {
		if orderingKey == "" {
			continue
		}
		if err := inbox.ResumeFirst(ctx, e, store.Sequence{Source: events.Source, OrderingKey: orderingKey}); err != nil {
			return err
		}
	}
	return nil
}

// settledError returns the error of DoValue for a settled event. As a skip, it makes consumers and webhooks acknowledge the event.
func (c *eventCall) settledError() error {
	skip := fmt.Errorf("%w: %v was settled, so it has no value", ErrSkip, c.delivery.Key)
	if c.joined() {
		return verdict.JoinedSkip(skip)
	}
	return skip
}
