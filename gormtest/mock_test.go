package gormtest

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/DATA-DOG/go-sqlmock"
	"github.com/jackc/pgx/v5/pgconn"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
)

var (
	errConnection    = errors.New("connection reset by peer")
	errSerialization = &pgconn.PgError{Code: "40001"}
)

func responds(status int, body any) func(tx *gorm.DB) error {
	return func(tx *gorm.DB) error { return idempotency.Respond(tx, status, body) }
}

func respondsRaw(header map[string][]string, body string) func(tx *gorm.DB) error {
	return func(tx *gorm.DB) error { return idempotency.RespondRaw(tx, 202, header, []byte(body)) }
}

func openMock(t *testing.T, matcher sqlmock.QueryMatcher, config idempotency.Config) (*gorm.DB, sqlmock.Sqlmock) {
	t.Helper()
	pool, mock, err := sqlmock.New(sqlmock.QueryMatcherOption(matcher))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = pool.Close() })
	db, err := gorm.Open(postgres.New(postgres.Config{Conn: pool}), &gorm.Config{
		Logger: logger.Discard, Plugins: map[string]gorm.Plugin{"idempotency": idempotency.New(config)},
	})
	if err != nil {
		t.Fatal(err)
	}
	return db, mock
}

// Every outcome can be expected, on a handle and in a transaction, with both of sqlmock's matchers.
func TestMockExpectsEveryOutcome(t *testing.T) {
	t.Parallel()
	header := map[string][]string{"Location": {"/o1"}}
	for _, test := range []struct {
		name    string
		expect  func(claim ExpectedClaim)
		handler func(tx *gorm.DB) error // nil: it does not run
		want    string                  // status, body and whether it is a replay; or the error
		joined  string                  // where it differs
	}{
		{"won", func(c ExpectedClaim) { c.Won().Commits() }, nothing, `200 "" false`, ""},
		{
			"won, with an answer", func(c ExpectedClaim) { c.Won().Answers(201, map[string]int{"b": 1, "a": 9007199254740993}).Commits() },
			responds(201, json.RawMessage(`{"a": 9007199254740993, "b": 1}`)), `201 "{\"a\": 9007199254740993, \"b\": 1}" false`, "",
		},
		{
			"won, with an answer in bytes", func(c ExpectedClaim) { c.Won().Answers(201, []byte(`{"a":1}`)).Commits() },
			responds(201, map[string]int{"a": 1}), `201 "{\"a\":1}" false`, "",
		},
		{"won, with a raw answer", func(c ExpectedClaim) { c.Won().AnswersRaw(202, header, []byte("\xff")).Commits() }, respondsRaw(header, "\xff"), `202 "\xff" false`, ""},
		{"won, around another event", func(c ExpectedClaim) {
			won := c.Won()
			won.Claim("stripe", "inner").Won().Answers(200, 1).Commits()
			won.Commits()
		}, func(tx *gorm.DB) error {
			_, err := idempotency.Do(tx, "stripe", "inner", nil, responds(200, 1))
			return err
		}, `200 "" false`, ""},
		{"the handler fails", func(c ExpectedClaim) { c.Won().RollsBack() }, func(*gorm.DB) error { return errTry }, "try again", ""},
		{"the commit fails", func(c ExpectedClaim) { c.Won().FailsToCommit(errSerialization) }, nothing, "40001", ""},
		{"nobody knows", func(c ExpectedClaim) { c.Won().FailsToCommit(errConnection) }, nothing, idempotency.ErrOutcomeUnknown.Error(), errConnection.Error()},
		{"replayed", func(c ExpectedClaim) { c.Replayed(201, map[string]string{"id": "o1"}) }, nil, `201 "{\"id\":\"o1\"}" true`, ""},
		{"replayed, a raw answer", func(c ExpectedClaim) { c.ReplayedRaw(404, header, []byte("\xff")) }, nil, `404 "\xff" true`, ""},
		{"another payload", func(c ExpectedClaim) { c.Mismatch() }, nil, idempotency.ErrDigestMismatch.Error(), ""},
		{"in flight", func(c ExpectedClaim) { c.InFlight() }, nil, idempotency.ErrInFlight.Error(), ""},
		{"the claim fails", func(c ExpectedClaim) { c.Fails(errConnection) }, nil, errConnection.Error(), ""},
	} {
		for i, matcher := range []sqlmock.QueryMatcher{sqlmock.QueryMatcherRegexp, sqlmock.QueryMatcherEqual} {
			for _, joined := range []bool{false, true} {
				t.Run(fmt.Sprint(test.name, i, joined), func(t *testing.T) {
					t.Parallel()
					config := idempotency.Config{Table: "app.Keys", Wait: -time.Second, Digest: idempotency.JSONDigest()}
					db, mock := openMock(t, matcher, config)
					expect, want := Expect(mock).WithTable(config.Table), test.want
					if joined {
						mock.ExpectBegin()
						db, expect = db.Begin(), expect.InTransaction()
						if test.joined != "" {
							want = test.joined
						}
					}
					test.expect(expect.Claim("stripe", "évt_1"))
					ran := false
					result, err := idempotency.Do(db, "stripe", "évt_1", []byte("{}"), func(tx *gorm.DB) error {
						ran = true
						return test.handler(tx)
					})
					got := fmt.Sprint(err)
					if err == nil {
						got = fmt.Sprintf("%d %q %t", result.Status, result.Body, result.Replayed)
					}
					if !strings.Contains(got, want) || ran != (test.handler != nil) {
						t.Errorf("got %s, want %s; the handler ran: %t", got, want, ran)
					}
					if err := mock.ExpectationsWereMet(); err != nil {
						t.Error(err)
					}
				})
			}
		}
	}
}

// The library remembers which events were answered, and asks for them in another order.
func TestMockExpectsRedeliveries(t *testing.T) {
	t.Parallel()
	db, mock := NewMock(t)
	db.Logger = logger.Discard
	outcomes := []struct {
		expect func(c ExpectedClaim)
		want   error
	}{
		{func(c ExpectedClaim) { c.Won().Commits() }, nil},
		{func(c ExpectedClaim) { c.Won().RollsBack() }, errTry},
		{func(c ExpectedClaim) { c.Won().FailsToCommit(errConnection) }, idempotency.ErrOutcomeUnknown},
		{func(c ExpectedClaim) { c.Replayed(200, nil) }, nil},
		{func(c ExpectedClaim) { c.Mismatch() }, idempotency.ErrDigestMismatch},
		{func(c ExpectedClaim) { c.InFlight() }, idempotency.ErrInFlight},
		{func(c ExpectedClaim) { c.Fails(errConnection) }, errConnection},
	}
	for first := range outcomes {
		for second := range outcomes {
			id := fmt.Sprint(first, second)
			for _, delivery := range []int{first, second} {
				outcome := outcomes[delivery]
				outcome.expect(Expect(mock).Claim("stripe", id))
				_, err := idempotency.Do(db, "stripe", id, nil, func(*gorm.DB) error {
					if errors.Is(outcome.want, errTry) {
						return errTry
					}
					return nil
				})
				if !errors.Is(err, outcome.want) {
					t.Fatalf("outcome %d after %d: got %v, want %v", second, first, err, outcome.want)
				}
			}
		}
	}
}

// What the code under test does otherwise fails the test, and the failure or the log says what.
func TestMockReportsUnmetExpectations(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		expect  func(e Expectations)
		handler func(tx *gorm.DB) error
		want    string
	}{
		"another event":  {func(e Expectations) { e.Claim("stripe", "evt_2").Won().Commits() }, nothing, "evt_2"},
		"another source": {func(e Expectations) { e.Claim("github", "evt_1").Won().Commits() }, nothing, "github"},
		"another table":  {func(e Expectations) { e.WithTable("others").Claim("stripe", "evt_1").Won().Commits() }, nothing, "others"},
		"another answer": {
			func(e Expectations) { e.Claim("stripe", "evt_1").Won().Answers(200, 12).Commits() }, responds(200, 13), `the response body is "13", want "12"`,
		},
		"another status": {func(e Expectations) { e.Claim("stripe", "evt_1").Won().Answers(200, 1).Commits() }, responds(201, 1), "UPDATE"},
		"another header": {
			func(e Expectations) { e.Claim("stripe", "evt_1").Won().AnswersRaw(202, nil, []byte("1")).Commits() },
			respondsRaw(map[string][]string{"A": {"1"}}, "1"), "UPDATE",
		},
		"a raw answer of other bytes": {
			func(e Expectations) { e.Claim("stripe", "evt_1").Won().AnswersRaw(202, nil, []byte("{ }")).Commits() }, respondsRaw(nil, "{}"),
			`the response body is "{}", want "{ }"`,
		},
		"null and no body":       {func(e Expectations) { e.Claim("stripe", "evt_1").Won().Answers(200, nil).Commits() }, responds(200, json.RawMessage("null")), `"null"`},
		"no answer":              {func(e Expectations) { e.Claim("stripe", "evt_1").Won().Answers(200, 1).Commits() }, nothing, "UPDATE"},
		"an answer":              {func(e Expectations) { e.Claim("stripe", "evt_1").Won().Commits() }, responds(200, 1), "ExpectedCommit"},
		"a handler that fails":   {func(e Expectations) { e.Claim("stripe", "evt_1").Won().Commits() }, func(*gorm.DB) error { return errTry }, "ExpectedCommit"},
		"a write of the handler": {func(e Expectations) { e.Claim("stripe", "evt_1").Won().Commits() }, sell, "ExpectedCommit"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := &fakeTest{}
			f.run(func() {
				db, mock := NewMock(f)
				test.expect(Expect(mock))
				_, _ = idempotency.Do(db, "stripe", "evt_1", nil, test.handler)
			})
			if text := strings.Join(append(f.logs, f.errors...), "\n"); len(f.errors) != 1 || !strings.Contains(text, test.want) {
				t.Errorf("%d failures, want 1 that says %q:\n%s", len(f.errors), test.want, text)
			}
		})
	}
}
