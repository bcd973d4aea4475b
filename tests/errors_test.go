package tests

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
)

// Retryable tells a consumer what may go better next time. Each typed error is its sentinel, and no other.
func TestRetryable(t *testing.T) {
	t.Parallel()
	for want, all := range map[bool][]error{
		false: {
			nil, idempotency.ErrDigestMismatch, &idempotency.DigestMismatchError{}, idempotency.ErrInvalidKey, &idempotency.InvalidKeyError{},
			idempotency.ErrInvalidResponse, idempotency.ErrResponseTooLarge,
		},
		true: {
			errors.New("the handler's"), context.Canceled, context.DeadlineExceeded, idempotency.ErrInFlight, idempotency.ErrOutcomeUnknown,
			idempotency.ErrSchema, idempotency.ErrInvalidConfig, &idempotency.ConfigError{}, idempotency.ErrRefused, &idempotency.RefusedError{},
			idempotency.ErrAlreadyResponded, idempotency.ErrReentrant, idempotency.ErrNoScope, idempotency.ErrNotRegistered, idempotency.ErrUnsupported,
		},
	} {
		for _, err := range all {
			if idempotency.Retryable(err) != want || err != nil && idempotency.Retryable(fmt.Errorf("wrapped: %w", err)) != want {
				t.Errorf("Retryable(%v) is %t", err, !want)
			}
		}
	}
	sentinels := []error{idempotency.ErrDigestMismatch, idempotency.ErrInvalidKey, idempotency.ErrInvalidConfig, idempotency.ErrRefused}
	for i, err := range []error{
		&idempotency.DigestMismatchError{}, &idempotency.InvalidKeyError{}, &idempotency.ConfigError{}, &idempotency.RefusedError{},
	} {
		for j, sentinel := range sentinels {
			if errors.Is(err, sentinel) != (i == j) {
				t.Errorf("%T is %v: %t", err, sentinel, i != j)
			}
		}
	}
}

// What happens every day is no warning and no error in the log.
func TestExpectedMissesAreNotLogged(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		logs := &logRecorder{}
		db := openDB(t, dbOptions{dsn: withShortBusyTimeout(dsn), gorm: gorm.Config{Logger: logs}})
		requireProcessed(t, db, "evt")
		requireReplay(t, db, "evt")
		assertNoKey(t, db, "s", "none")
		requireError(t, idempotency.Forget(t.Context(), db, "s", "none"), idempotency.ErrKeyNotFound)
		holdKey(t, openDB(t, dbOptions{dsn: dsn}), "s", "held", nil)
		_, err := idempotency.Do(db, "s", "held", nil, mustNotRun(t), idempotency.WithWait(50*time.Millisecond))
		requireHeldElsewhere(t, err)
		_, err = idempotency.Do(db, "s", "evt", []byte("changed"), mustNotRun(t))
		requireError(t, err, idempotency.ErrDigestMismatch)
		for _, line := range logs.linesAt("warn", "error", "trace") { // GORM's logger makes an error of a statement that has one
			if !strings.HasPrefix(line, "trace") || !strings.HasSuffix(line, ": <nil>") {
				t.Errorf("logged: %s", line)
			}
		}
	})
}

// A handler that drops an error of its tx is told to return it, whether the delivery notices at the answer or at
// COMMIT.
func TestIgnoredStatementErrorIsExplained(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		for event, respond := range map[string]func(*gorm.DB) error{"answer": respondJSON("paid"), "none": noopHandler} {
			_, err := idempotency.Do(db, "s", event, nil, func(tx *gorm.DB) error {
				_ = tx.Exec(invalidQuery).Error
				return respond(tx)
			})
			if err == nil || !strings.Contains(err.Error(), "return that statement's error") {
				t.Errorf("%s: %v", event, err)
			}
		}
	}, testdb.AbortOnError)
}

// leakyValue marshals to an error that quotes it, and so does reading it.
type leakyValue struct{ Text string }

func (l leakyValue) MarshalJSON() ([]byte, error) {
	return nil, fmt.Errorf("cannot marshal %q", l.Text)
}

func (l *leakyValue) UnmarshalJSON(text []byte) error { return fmt.Errorf("cannot unmarshal %s", text) }

// Whatever fails: no error, no observation and no line of a log that has every statement contains a payload or an
// answer.
func TestPayloadsAndResponsesDoNotLeak(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &logRecorder{}
		observed := &observationRecorder{}
		db := openDB(t, dbOptions{
			gorm: gorm.Config{Logger: logs},
			config: idempotency.Config{
				MaxResponseBytes: 1000,
				Observe:          observed.add,
				Sources:          map[string]idempotency.SourceConfig{"json": {Digest: idempotency.JSONDigest("/x")}},
			},
		})
		header := func(name, value string) func(*gorm.DB) error {
			return respondRaw(200, map[string][]string{name: {value}}, []byte(secret))
		}
		respondThenExec := func(statement string) func(*gorm.DB) error { // an answer that the database refuses
			return func(tx *gorm.DB) error {
				return errors.Join(header(secret, secret)(tx), tx.Exec(statement).Error)
			}
		}
		var errs []error
		responders := []func(*gorm.DB) error{
			respondJSON(leakyValue{Text: secret}), respondJSON(json.RawMessage(secret)), respondJSON([]byte(secret)),
			respondJSON(map[string]any{secret: func() {}}), respondJSON(json.Number(secret)),
			header("A", secret+"\n"), header(secret+" ", "v"), header("A", secret+"\xff"), respondRaw(999, nil, []byte(secret)),
			respondRaw(200, nil, []byte(strings.Repeat(secret, 1000))),
			respondThenExec(invalidQuery), header(secret, secret),
		}
		if testdb.Of(t).Has(testdb.PostgreSQL) { // Its errors quote the rejected row or value.
			responders = append(responders,
				respondThenExec("ALTER TABLE idempotency_keys ADD CONSTRAINT tiny CHECK (response_status IS NULL) NOT VALID"),
				respondThenExec("ALTER TABLE idempotency_keys ALTER COLUMN response_raw TYPE int USING 1"),
			)
		}
		rejectResponse := perDatabase[string]{
			postgres: "ALTER TABLE idempotency_keys ADD CHECK (response_status IS NULL OR event_id = 'stored')",
			mysql:    "ALTER TABLE idempotency_keys ADD CHECK (response_status IS NULL OR event_id = 'stored')",
			sqlite:   "ALTER TABLE idempotency_keys ADD extra int CHECK (response_status IS NULL OR event_id = 'stored')",
		}
		mustExec(t, db, rejectResponse.of(t))
		for i, respond := range responders {
			_, err := idempotency.Do(db, "s", fmt.Sprint(i), []byte(secret), respond)
			joined := db.Transaction(func(tx *gorm.DB) error {
				_, err := idempotency.Do(tx, "json", fmt.Sprint(i), []byte(`{"`+secret+`":`), respond)
				return err
			})
			errs = append(errs, err, joined)
		}
		payload := []byte(`{"` + secret + `":1}`)
		_, err := idempotency.Do(db, "json", "stored", payload, respondJSON(secret))
		requireNoError(t, err)
		_, mismatch := idempotency.Do(db, "json", "stored", []byte(`{"`+secret+`":2}`), noopHandler)
		_, _, value := idempotency.DoValue(db, "json", "stored", payload, func(*gorm.DB) (leakyValue, error) { return leakyValue{}, nil })
		decode := (&idempotency.Result{Body: payload}).Decode(&leakyValue{})
		// The statement is logged, so it must not contain the secret in one piece.
		invalidHeader := perDatabase[string]{
			postgres: "to_jsonb('SEC' || 'RET'::text)",
			mysql:    "CONCAT('SEC', 'RET')",
			sqlite:   "'SEC' || 'RET'",
		}
		mustExec(t, db, "UPDATE idempotency_keys SET response_header = "+invalidHeader.of(t))
		_, unreadable := idempotency.Do(db, "json", "stored", payload, noopHandler)
		logged := logs.linesAt("info", "warn", "error", "trace")
		for _, err := range append(errs, mismatch, value, decode, unreadable) {
			if err == nil {
				t.Error("an error has not happened")
			}
			logged = append(logged, fmt.Sprintf("%v %+v %q", err, err, err))
		}
		for _, observation := range observed.all {
			logged = append(logged, fmt.Sprintf("%+v", observation))
		}
		for _, line := range logged {
			if strings.Contains(line, secret) || strings.Contains(line, fmt.Sprintf("%x", secret)) {
				t.Errorf("said: %.300s", line)
			}
		}
	})
}
