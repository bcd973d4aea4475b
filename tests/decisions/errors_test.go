package decisions

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func TestDecideOnTheExportedErrors(t *testing.T) {
	t.Parallel()
	for want, all := range map[idempotency.Decision][]error{
		idempotency.DeadLetter: {
			idempotency.ErrDigestMismatch, &idempotency.DigestMismatchError{}, idempotency.ErrInvalidKey, &idempotency.InvalidKeyError{},
		},
		idempotency.Retry: {
			errors.New("the handler's"), context.DeadlineExceeded, idempotency.ErrRefused, &idempotency.RefusedError{},
			idempotency.ErrAlreadyResponded, idempotency.ErrReentrant, idempotency.ErrNoScope,
			idempotency.ErrInvalidResponse, idempotency.ErrResponseTooLarge,
		},
		idempotency.Pause: {
			idempotency.ErrInFlight, idempotency.ErrOutcomeUnknown, idempotency.ErrSchema, idempotency.ErrInvalidConfig, &idempotency.ConfigError{},
			idempotency.ErrNotRegistered, idempotency.ErrUnsupported, context.Canceled,
		},
	} {
		for _, err := range all {
			fixture.AssertDecision(t, err, want)
			fixture.AssertDecision(t, fmt.Errorf("wrapped: %w", err), want)
		}
	}
}

func TestTypedErrorMatchesOnlyItsOwnSentinel(t *testing.T) {
	t.Parallel()
	sentinels := []error{idempotency.ErrDigestMismatch, idempotency.ErrInvalidKey, idempotency.ErrInvalidConfig, idempotency.ErrRefused}
	for i, err := range []error{
		&idempotency.DigestMismatchError{}, &idempotency.InvalidKeyError{}, &idempotency.ConfigError{}, &idempotency.RefusedError{},
	} {
		for j, sentinel := range sentinels {
			if errors.Is(err, sentinel) != (i == j) {
				t.Errorf("errors.Is(%T, %v) = %t, want %t", err, sentinel, i != j, i == j)
			}
		}
	}
}

// Routine outcomes are not logged as warnings or errors.
func TestExpectedMissesAreNotLogged(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		logs := &fixture.LogRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: fixture.WithShortBusyTimeout(dsn), GORM: gorm.Config{Logger: logs}})
		fixture.RequireProcessed(t, db, "evt")
		fixture.RequireReplay(t, db, "evt")
		fixture.AssertNoKey(t, db, "s", "none")
		fixture.RequireError(t, idempotency.Forget(t.Context(), db, "s", "none"), idempotency.ErrKeyNotFound)
		fixture.HoldKey(t, fixture.OpenDB(t, fixture.DBOptions{DSN: dsn}), "s", "held", nil)
		_, err := idempotency.Do(db, "s", "held", nil, fixture.MustNotRun(t), idempotency.WithWait(50*time.Millisecond))
		fixture.RequireHeldElsewhere(t, err)
		_, err = idempotency.Do(db, "s", "evt", []byte("changed"), fixture.MustNotRun(t))
		fixture.RequireError(t, err, idempotency.ErrDigestMismatch)
		// GORM's logger reports any statement that returns an error at the error level.
		for _, line := range logs.LinesAt("warn", "error", "trace") {
			if !strings.HasPrefix(line, "trace") || !strings.HasSuffix(line, ": <nil>") {
				t.Errorf("unexpected log line: %s", line)
			}
		}
	})
}

// If a handler ignores an error from its tx, the delivery's error advises returning it, whether the library notices
// while storing the response or at COMMIT.
func TestIgnoredStatementErrorIsExplained(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for event, respond := range map[string]func(*gorm.DB) error{"with a response": fixture.RespondJSON("paid"), "without a response": fixture.NoopHandler} {
			_, err := idempotency.Do(db, "s", event, nil, func(tx *gorm.DB) error {
				_ = tx.Exec(fixture.InvalidQuery).Error
				return respond(tx)
			})
			if err == nil || !strings.Contains(err.Error(), "return that statement's error") {
				t.Errorf("%s: got %v, want advice to return the statement's error", event, err)
			}
			fixture.AwaitListedFailures(t, db, "s "+event+" 1: a statement in the handler failed, but the handler returned nil; return that statement's error")
			fixture.MustExec(t, db, "DELETE FROM idempotency_keys_failures")
		}
	}, testdb.AbortOnError)
}

// The handler returns nil, so the stored reason must not blame its error.
func TestReasonOfAHandlerThatEndsItsTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
			tx.Rollback()
			return nil
		})
		if err == nil {
			t.Fatal("got no error")
		}
		fixture.AwaitListedFailures(t, db, "s e 1: the transaction cannot be committed")
	})
}

// leakyValue fails to marshal and unmarshal, with errors that quote the data.
type leakyValue struct{ Text string }

func (l leakyValue) MarshalJSON() ([]byte, error) {
	return nil, fmt.Errorf("cannot marshal %q", l.Text)
}

func (l *leakyValue) UnmarshalJSON(text []byte) error { return fmt.Errorf("cannot unmarshal %s", text) }

// Whatever fails, payloads and responses never appear in errors, observations or logs, even if every statement is
// logged.
func TestPayloadsAndResponsesDoNotLeak(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		observed := &fixture.ObservationRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{
			GORM: gorm.Config{Logger: logs},
			Config: idempotency.Config{
				MaxResponseBytes: 1000,
				Observe:          observed.Add,
				Sources:          map[string]idempotency.SourceConfig{"json": {Digest: idempotency.JSONDigest("/x")}},
			},
		})
		header := func(name, value string) func(*gorm.DB) error {
			return fixture.RespondRaw(200, map[string][]string{name: {value}}, []byte(fixture.Secret))
		}
		// The statement makes the database reject the response.
		respondThenExec := func(statement string) func(*gorm.DB) error {
			return func(tx *gorm.DB) error {
				return errors.Join(header(fixture.Secret, fixture.Secret)(tx), tx.Exec(statement).Error)
			}
		}
		var errs []error
		responders := []func(*gorm.DB) error{
			fixture.RespondJSON(leakyValue{Text: fixture.Secret}), fixture.RespondJSON(json.RawMessage(fixture.Secret)), fixture.RespondJSON([]byte(fixture.Secret)),
			fixture.RespondJSON(map[string]any{fixture.Secret: func() {}}), fixture.RespondJSON(json.Number(fixture.Secret)),
			header("A", fixture.Secret+"\n"), header(fixture.Secret+" ", "v"), header("A", fixture.Secret+"\xff"), fixture.RespondRaw(999, nil, []byte(fixture.Secret)),
			fixture.RespondRaw(200, nil, []byte(strings.Repeat(fixture.Secret, 1000))),
			respondThenExec(fixture.InvalidQuery), header(fixture.Secret, fixture.Secret),
		}
		if testdb.Of(t).Has(testdb.PostgreSQL) { // Its errors quote the rejected row or value.
			responders = append(responders,
				respondThenExec("ALTER TABLE idempotency_keys ADD CONSTRAINT tiny CHECK (response_status IS NULL) NOT VALID"),
				respondThenExec("ALTER TABLE idempotency_keys ALTER COLUMN response_raw TYPE int USING 1"),
			)
		}
		rejectResponse := fixture.PerDatabase[string]{
			Postgres: "ALTER TABLE idempotency_keys ADD CHECK (response_status IS NULL OR event_id = 'stored')",
			MySQL:    "ALTER TABLE idempotency_keys ADD CHECK (response_status IS NULL OR event_id = 'stored')",
			SQLite:   "ALTER TABLE idempotency_keys ADD extra int CHECK (response_status IS NULL OR event_id = 'stored')",
		}
		fixture.MustExec(t, db, rejectResponse.Of(t))
		for i, respond := range responders {
			_, err := idempotency.Do(db, "s", fmt.Sprint(i), []byte(fixture.Secret), respond)
			joined := db.Transaction(func(tx *gorm.DB) error {
				_, err := idempotency.Do(tx, "json", fmt.Sprint(i), []byte(`{"`+fixture.Secret+`":`), respond)
				return err
			})
			errs = append(errs, err, joined)
		}
		payload := []byte(`{"` + fixture.Secret + `":1}`)
		_, err := idempotency.Do(db, "json", "stored", payload, fixture.RespondJSON(fixture.Secret))
		fixture.RequireNoError(t, err)
		_, mismatch := idempotency.Do(db, "json", "stored", []byte(`{"`+fixture.Secret+`":2}`), fixture.NoopHandler)
		_, _, value := idempotency.DoValue(db, "json", "stored", payload, func(*gorm.DB) (leakyValue, error) {
			return leakyValue{}, nil
		})
		decode := (&idempotency.Result{Body: payload}).Decode(&leakyValue{})
		// The statement is logged, so it must not contain the secret in one piece.
		invalidHeader := fixture.PerDatabase[string]{
			Postgres: "to_jsonb('SEC' || 'RET'::text)",
			MySQL:    "CONCAT('SEC', 'RET')",
			SQLite:   "'SEC' || 'RET'",
		}
		fixture.MustExec(t, db, "UPDATE idempotency_keys SET response_header = "+invalidHeader.Of(t))
		_, unreadable := idempotency.Do(db, "json", "stored", payload, fixture.NoopHandler)
		logged := logs.LinesAt("info", "warn", "error", "trace")
		for _, err := range append(errs, mismatch, value, decode, unreadable) {
			if err == nil {
				t.Error("got nil, want an error")
			}
			logged = append(logged, fmt.Sprintf("%v %+v %q", err, err, err))
		}
		for _, observation := range observed.All {
			logged = append(logged, fmt.Sprintf("%+v", observation))
		}
		for _, line := range logged {
			if strings.Contains(line, fixture.Secret) || strings.Contains(line, fmt.Sprintf("%x", fixture.Secret)) {
				t.Errorf("the secret leaked: %.300s", line)
			}
		}
	})
}
