package conformance

import (
	"context"
	"errors"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// effect is the row that handlers write. Only the library prevents duplicates of it.
type effect struct {
	ID    uint
	Event string
	Ref   *uint // This is a foreign key to another effect, checked at commit.
}

func (effect) TableName() string { return "effects" }

// fixture is the state of one case in one cell.
type fixture struct {
	*testing.T
	Cell

	dsn    string
	pool   *gorm.DB
	db     *gorm.DB // This is the cell's handle, which deliveries use.
	source string

	// ignoredTransientError means that a parent handler of the case must roll back.
	ignoredTransientError bool
}

// do delivers an event on the cell's handle.
func (s *fixture) do(event string, body []byte, handler func(*gorm.DB) error, opts ...idempotency.Option) (*idempotency.Result, error) {
	if !s.Handle.Joined {
		opts = append(opts, s.Options...)
	}
	return s.doOn(s.db, event, body, handler, opts...)
}

// doOn delivers an event on db. In a strict cell it retries after a serialization failure, as a provider would.
func (s *fixture) doOn(db *gorm.DB, event string, body []byte, handler func(*gorm.DB) error, opts ...idempotency.Option) (*idempotency.Result, error) {
	for {
		result, err := idempotency.Do(db, s.source, event, body, handler, opts...)
		retry := s.Strict && !s.Handle.Joined && s.State(err) == "40001"
		if !retry {
			return result, err
		}
	}
}

// retryConflicts calls run again after a serialization failure in a strict cell.
func (s *fixture) retryConflicts(run func() error) error {
	for {
		err := run()
		retry := s.Strict && !s.Handle.Joined && s.State(err) == "40001"
		if !retry {
			return err
		}
	}
}

// matchesError reports whether err has the given SQLSTATE on PostgreSQL, or contains words on other databases.
func (s *fixture) matchesError(err error, state, words string) bool {
	if onPostgres(s) {
		return s.State(err) == state
	}
	return err != nil && strings.Contains(err.Error(), words)
}

func (s *fixture) write(tx *gorm.DB, event string) error {
	return tx.Create(&effect{Event: s.source + event}).Error
}

// writing returns a handler that writes an event's effect.
func (s *fixture) writing(event string) func(*gorm.DB) error {
	return func(tx *gorm.DB) error { return s.write(tx, event) }
}

func (s *fixture) mustNotRun(*gorm.DB) error {
	s.Error("the handler ran")
	return nil
}

// requireExecuted fails unless a delivery ran its handler.
func (s *fixture) requireExecuted(result *idempotency.Result, err error) {
	s.Helper()
	s.requireResult(result, err, false)
}

// requireReplayed fails unless a delivery was a replay.
func (s *fixture) requireReplayed(result *idempotency.Result, err error) {
	s.Helper()
	s.requireResult(result, err, true)
}

// requireResult fails unless a delivery succeeded and its Replayed field has the expected value.
func (s *fixture) requireResult(result *idempotency.Result, err error, replayed bool) {
	s.Helper()
	if err != nil || result.Replayed != replayed || result.Provisional != s.Handle.Joined {
		s.Fatalf("got %+v, %v; want a replay: %t", result, err, replayed)
	}
}

// requireError fails unless a delivery returned an error that matches want. If want is nil, any error is accepted
// except those that describe the state of the key.
func (s *fixture) requireError(result *idempotency.Result, err, want error) {
	s.Helper()
	matches := errors.Is(err, want)
	if want == nil {
		aboutKey := errors.Is(err, idempotency.ErrInFlight) ||
			errors.Is(err, idempotency.ErrDigestMismatch) ||
			errors.Is(err, idempotency.ErrOutcomeUnknown)
		matches = err != nil && !aboutKey
	}
	if result != nil || !matches {
		s.Errorf("got %+v, %v; want the error %v", result, err, want)
	}
}

// requireEffects checks the number of an event's effects from the pool, after the handle's transaction has ended. The
// key must exist if and only if there are effects.
func (s *fixture) requireEffects(event string, want int64) {
	s.Helper()
	s.Cleanup(func() {
		s.Helper()
		var count int64
		requireNil(s.T, s.pool.Model(&effect{}).Where("event = ?", s.source+event).Count(&count).Error)
		_, err := idempotency.Lookup(context.Background(), s.pool, s.source, event)
		keyMatches := err == nil
		if want == 0 {
			keyMatches = errors.Is(err, idempotency.ErrKeyNotFound)
		}
		if count != want || !keyMatches {
			s.Errorf("%s: got %d effects, want %d; Lookup returned %v", event, count, want, err)
		}
	})
}
