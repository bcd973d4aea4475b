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
// payloads. The messages that they have held back continue. If db is in a transaction, Settle joins it, so that the keys commit
// together with your correction. Otherwise it commits up to 500 events at a time.
//
// Each ID must be exactly the stored one, as "idempotency show" prints it, because Settle takes any other ID for a new event. The
// presets for GitHub and Slack add a second part to the provider's ID.
//
// A duplicate receives status 200 without a body. [DoValue] returns [ErrSkip] for it, and the gRPC middleware an error. The key is
// kept for the source's retention, but for at least 91 days, which covers every webhook preset. If a provider can resend for longer,
// give its source a longer retention.
//
// # Results
//
// Settle returns one result per ID, in the same order, and an error if any of them has one.
//   - If Replayed is set, the event was already processed or settled, so do not correct it. Its key, messages and failure remain.
//   - Err is [ErrInFlight] if a delivery holds the key, or a worker of the inbox is running the event. Call Settle again later.
//   - After an [InvalidKeyError] for any ID, no event was settled.
//
// The other errors are those of [DoBatch]. Settle is not a delivery, so it records no failures, and calls neither Config.Observe nor
// Config.Trace.
//
// # Limits
//
// A call of another service runs before its delivery holds the key. Settle therefore cannot notice a function of [WithBefore], or the
// external call of a message that arrives while your transaction is open.
//
// If there is an inbox, the database role needs its privileges. MySQL and MariaDB hide a table from a user without any, so Settle
// then neither notices nor deletes messages.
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
		// A query of a missing table would abort the transaction on PostgreSQL.
		missing, err := s.store.Catalog().MissingColumns(store.ReadCatalog(ctx, e.Conn), s.plugin.table.Inbox(), store.InboxIdentity)
		if hasInbox := len(missing) == 0; err != nil || !hasInbox {
			return err
		}
		return s.store.Inbox().Settle(ctx, e, events)
	})
}

// settledError returns the error of DoValue for a settled event. As a skip, it makes consumers and webhooks acknowledge the event.
func (c *eventCall) settledError() error {
	skip := fmt.Errorf("%w: %v was settled, so it has no value", ErrSkip, c.delivery.Key)
	if c.joined() {
		return verdict.JoinedSkip(skip)
	}
	return skip
}
