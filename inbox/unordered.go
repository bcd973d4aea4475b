package inbox

import (
	"context"
	"errors"
	"fmt"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/delivery/failurelog"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/txscope"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// callOrderingKey returns a valid key, or an error. It does not wrap the function's error, because some would get a status
// after which the provider drops the event.
func callOrderingKey(orderingKeyOf func(webhook.Event) (string, error), event webhook.Event) (key string, err error) {
	defer func() {
		if panicked := recover(); panicked != nil {
			err = fmt.Errorf("Sender.OrderingKey panicked: %.1000s\n\n%s", fmt.Sprint(panicked), gormconn.PanicStack())
		}
	}()
	key, err = orderingKeyOf(event)
	if err != nil {
		return "", errors.New("Sender.OrderingKey failed: " + storableText(err))
	}
	return key, validateOrderingKey(key)
}

// keepUnordered stores a webhook whose ordering key is unusable, because its provider may never redeliver it. It always
// returns an error, because only a redelivery can give the event its key.
func (in *Inbox) keepUnordered(ctx context.Context, message Message, earlierID string, cause error) error {
	reason := quotedError{cause}
	if in.keys.IsMock() { // No test could foresee the statements.
		return fmt.Errorf("inbox: %w", reason)
	}
	message.OrderingKey = ""
	if err := in.addUnordered(ctx, message, earlierID, cause); err != nil {
		return fmt.Errorf("inbox: %w; the event was not stored: %w", reason, err)
	}
	err := fmt.Errorf(`inbox: %w; if the event is new, it is kept as a dead letter without an ordering key; run "idempotency list --dead"`, reason)
	return store.Mark(err, failurelog.ErrInInbox)
}

// addUnordered makes a new event a dead letter. A known one is added like any redelivery.
func (in *Inbox) addUnordered(ctx context.Context, message Message, earlierID string, cause error) error {
	db := in.db.WithContext(ctx)
	row, err := in.newRow(message)
	if err != nil {
		return err
	}
	// A commit replaces a message with an idempotency key. In the other order, both reads could miss the event.
	orderingKey, findErr := in.storedOrderingKey(ctx, row.Key)
	_, lookupErr := idempotency.Lookup(ctx, db, row.Source, row.EventID)
	if isKnown := orderingKey != "" || lookupErr == nil; isKnown {
		message.OrderingKey = orderingKey
		return in.add(db, message)
	}
	isNew := findErr == nil && errors.Is(lookupErr, idempotency.ErrKeyNotFound)
	if isNew && earlierID != "" {
		_, lookupErr = idempotency.Lookup(ctx, db, row.Source, earlierID)
		isNew = errors.Is(lookupErr, idempotency.ErrKeyNotFound) || errors.Is(lookupErr, idempotency.ErrInvalidKey)
	}
	if !isNew { // The dead letter could outlive the event's idempotency key, so its retry must be forced.
		row.Retention = 0
	}

	lastError := storableText(fmt.Errorf("%s%w", store.NoOrderingKeyPrefix, cause))
	return txscope.Write(db, in.insert, func(_ gorm.ConnPool, inTransaction bool) error {
		if inTransaction {
			return store.Unsupported("an inbox's endpoint in a transaction, which status 500 rolls back; remove the middleware that begins it")
		}
		defer in.turns.adding.begin(&row)()
		return in.messages.AddDeadLetter(ctx, in.executor(), row, lastError)
	})
}

// storedOrderingKey returns the ordering key of an earlier delivery that is still in the inbox, or "".
func (in *Inbox) storedOrderingKey(ctx context.Context, key store.Key) (string, error) {
	messages, err := in.messages.Find(ctx, in.executor(), key, triage.MaxMessagesOfEvent)
	for _, message := range messages {
		if message.Key == key && message.OrderingKey != "" {
			return message.OrderingKey, nil
		}
	}
	return "", err
}

// earlierIDOf returns "" if the event has none.
func earlierIDOf(sender webhook.Sender, event webhook.Event) string {
	if sender.EarlierID == nil {
		return ""
	}
	id, _ := sender.EarlierID(event.Header, event.Body)
	return id
}

// quotedError has the beginning of an error's text, quoted so that it cannot forge a log entry or control a terminal.
type quotedError struct{ cause error }

func (e quotedError) Error() string { return fmt.Sprintf("%.500q", e.cause.Error()) }
func (e quotedError) Unwrap() error { return e.cause }
