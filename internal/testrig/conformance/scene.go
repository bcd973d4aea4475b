package conformance

import (
	"context"
	"errors"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// effect is what the handlers write. Nothing but the library keeps it from happening twice.
type effect struct {
	ID    uint
	Event string
	Ref   *uint // another effect, by a foreign key that is checked at the commit
}

func (effect) TableName() string { return "effects" }

// scene is a case in a cell.
type scene struct {
	*testing.T
	Cell

	dsn    string
	pool   *gorm.DB
	db     *gorm.DB // the cell's handle, which deliveries are made on
	source string

	// ignoredTransientError means that a handler around the case must roll back.
	ignoredTransientError bool
}

func (s *scene) do(event string, body []byte, fc func(*gorm.DB) error, opts ...idempotency.Option) (*idempotency.Result, error) {
	if !s.Handle.Joined {
		opts = append(opts, s.Options...)
	}
	return s.on(s.db, event, body, fc, opts...)
}

// on delivers on another handle than the cell's, and once more after a serialization failure, as senders do.
func (s *scene) on(db *gorm.DB, event string, body []byte, fc func(*gorm.DB) error, opts ...idempotency.Option) (*idempotency.Result, error) {
	for {
		result, err := idempotency.Do(db, s.source, event, body, fc, opts...)
		if !s.Strict || s.Handle.Joined || s.State(err) != "40001" {
			return result, err
		}
	}
}

// says reports whether an error has this SQLSTATE of PostgreSQL, or these words of another database.
func (s *scene) says(err error, state, words string) bool {
	if onPostgres(s) {
		return s.State(err) == state
	}
	return err != nil && strings.Contains(err.Error(), words)
}

func (s *scene) write(tx *gorm.DB, event string) error {
	return tx.Create(&effect{Event: s.source + event}).Error
}

// writing returns a handler that writes an event's effect.
func (s *scene) writing(event string) func(*gorm.DB) error {
	return func(tx *gorm.DB) error { return s.write(tx, event) }
}

func (s *scene) unwanted(*gorm.DB) error {
	s.Error("the handler ran")
	return nil
}

// require fails unless a delivery took effect, or was a replay.
func (s *scene) require(result *idempotency.Result, err error, replayed bool) {
	s.Helper()
	if err != nil || result.Replayed != replayed || result.Provisional != s.Handle.Joined {
		s.Fatalf("got %+v, %v; want a replay: %t", result, err, replayed)
	}
}

// requireError fails unless a delivery ended with err. If err is nil, it is an error that says nothing of the key.
func (s *scene) requireError(result *idempotency.Result, err, want error) {
	s.Helper()
	verdict := errors.Is(err, idempotency.ErrInFlight) || errors.Is(err, idempotency.ErrDigestMismatch) || errors.Is(err, idempotency.ErrOutcomeUnknown)
	if result != nil || err == nil || want != nil && !errors.Is(err, want) || want == nil && verdict {
		s.Errorf("got %+v, %v; want the error %v", result, err, want)
	}
}

// requireEffects looks from outside, once the handle's transaction has ended. An event's key is there if it took
// effect.
func (s *scene) requireEffects(event string, want int64) {
	s.Helper()
	s.Cleanup(func() {
		s.Helper()
		var count int64
		requireNil(s.T, s.pool.Model(&effect{}).Where("event = ?", s.source+event).Count(&count).Error)
		_, err := idempotency.Lookup(context.Background(), s.pool, s.source, event)
		if count != want || want > 0 && err != nil || want == 0 && !errors.Is(err, idempotency.ErrKeyNotFound) {
			s.Errorf("%s took effect %d times, want %d; its key: %v", event, count, want, err)
		}
	})
}
