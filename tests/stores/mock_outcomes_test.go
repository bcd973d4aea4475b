package stores_test

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/DATA-DOG/go-sqlmock"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
)

// mockOutcome is an expectation, a handler that meets it, and the result of the call.
type mockOutcome struct {
	name   string
	expect func(gormtest.ExpectedClaim)
	// handler is nil if the handler must not run.
	handler func(*gorm.DB) error
	// result lists the status, the Location header, the body and Replayed.
	result string
	err    error
}

const (
	mockEvent = "évt_1"
	mockWrite = "DELETE FROM carts"
)

var errMocked = errors.New("mocked failure")

func noWrites(*gorm.DB) error      { return nil }
func rejects(*gorm.DB) error       { return errMocked }
func emptyCarts(tx *gorm.DB) error { return tx.Exec(mockWrite).Error }

func respondWith(status int, body any) func(*gorm.DB) error {
	return func(tx *gorm.DB) error { return idempotency.Respond(tx, status, body) }
}

// outcomes returns the outcomes after which an outer transaction is still usable.
func (d mockDialect) outcomes(mock sqlmock.Sqlmock) []mockOutcome {
	type claim = gormtest.ExpectedClaim
	header := map[string][]string{"Location": {"/o1"}}
	return []mockOutcome{
		{name: "won", expect: func(c claim) { c.Won().Commits() }, handler: noWrites, result: `200 [] "" false`, err: nil},
		{
			name: "write",
			expect: func(c claim) {
				won := c.Won()
				mock.ExpectExec(mockWrite).WillReturnResult(sqlmock.NewResult(0, 1))
				won.Commits()
			},
			handler: emptyCarts,
			result:  `200 [] "" false`,
			err:     nil,
		},
		{
			name:    "response",
			expect:  func(c claim) { c.Won().Responds(201, 7).Commits() },
			handler: respondWith(201, 7),
			result:  `201 [] "7" false`,
			err:     nil,
		},
		{
			name: "response without chaining",
			expect: func(c claim) {
				won := c.Won()
				won.Responds(204, nil)
				won.Commits()
			},
			handler: respondWith(204, nil),
			result:  `204 [] "" false`,
			err:     nil,
		},
		{
			name:    "raw response",
			expect:  func(c claim) { c.Won().RespondsRaw(202, header, []byte("\xff")).Commits() },
			handler: func(tx *gorm.DB) error { return idempotency.RespondRaw(tx, 202, header, []byte("\xff")) },
			result:  `202 [/o1] "\xff" false`,
			err:     nil,
		},
		{name: "handler error", expect: func(c claim) { c.Won().RollsBack() }, handler: rejects, result: "", err: errMocked},
		{
			name: "statement error",
			expect: func(c claim) {
				won := c.Won()
				mock.ExpectExec(mockWrite).WillReturnError(d.violation)
				won.RollsBack()
			},
			handler: emptyCarts,
			result:  "",
			err:     d.violation,
		},
		{name: "replay", expect: func(c claim) { c.Replayed(201, 7) }, handler: nil, result: `201 [] "7" true`, err: nil},
		{name: "empty replay", expect: func(c claim) { c.Replayed(200, nil) }, handler: nil, result: `200 [] "" true`, err: nil},
		{
			name:    "raw replay",
			expect:  func(c claim) { c.ReplayedRaw(404, header, []byte("\xff")) },
			handler: nil,
			result:  `404 [/o1] "\xff" true`,
			err:     nil,
		},
		{name: "mismatch", expect: claim.Mismatch, handler: nil, result: "", err: idempotency.ErrDigestMismatch},
		{name: "in flight", expect: claim.InFlight, handler: nil, result: "", err: idempotency.ErrInFlight},
		{name: "claim error", expect: func(c claim) { c.Fails(errMocked) }, handler: nil, result: "", err: errMocked},
		{name: "claim rejected", expect: func(c claim) { c.Fails(d.violation) }, handler: nil, result: "", err: d.violation},
		{
			name:    "claim timeout",
			expect:  func(c claim) { c.Fails(context.DeadlineExceeded) },
			handler: nil,
			result:  "",
			err:     context.DeadlineExceeded,
		},
	}
}

func (o mockOutcome) deliver(t *testing.T, db *gorm.DB) {
	t.Helper()
	result, err := idempotency.Wrap(db).Idempotent("shop", mockEvent, []byte("{}"), func(tx *gorm.DB) error {
		if o.handler == nil {
			t.Fatalf("%s: the handler ran", o.name)
		}
		return o.handler(tx)
	})
	var got string
	if err == nil {
		got = fmt.Sprintf("%d %v %q %t", result.Status, result.Header["Location"], result.Body, result.Replayed)
	}
	if got != o.result || !errors.Is(err, o.err) {
		t.Fatalf("%s: got %s, %v; want %s, %v", o.name, got, err, o.result, o.err)
	}
}

// mockScenario is a series of deliveries of one event. Each method queues all expectations, and then delivers.
type mockScenario struct {
	db       *gorm.DB
	mock     sqlmock.Sqlmock
	expect   gormtest.Expectations
	outcomes []mockOutcome
}

func (s mockScenario) direct(t *testing.T) {
	for _, outcome := range s.outcomes {
		outcome.expect(s.expect.Claim("shop", mockEvent))
	}
	for _, outcome := range s.outcomes {
		outcome.deliver(t, s.db)
	}
}

func (s mockScenario) nested(t *testing.T) {
	outer := s.expect.Claim("shop", "outer").Won()
	for _, outcome := range s.outcomes {
		outcome.expect(outer.Claim("shop", mockEvent))
	}
	outer.Commits()
	_, err := idempotency.Do(s.db, "shop", "outer", nil, func(tx *gorm.DB) error {
		for _, outcome := range s.outcomes {
			outcome.deliver(t, tx)
		}
		return nil
	})
	requireNoError(t, err)
}

func inMockTransaction(run func(mockScenario, *testing.T)) func(mockScenario, *testing.T) {
	return func(s mockScenario, t *testing.T) {
		s.mock.ExpectBegin()
		s.db = s.db.Begin()
		s.expect = s.expect.InTransaction()
		run(s, t)
		s.mock.ExpectCommit()
		requireNoError(t, s.db.Commit().Error)
	}
}

// Each outcome occurs as the first call on a mock, as a repetition, and after other outcomes.
func TestMockOutcomes(t *testing.T) {
	matchers := map[string]sqlmock.QueryMatcher{"regexp": sqlmock.QueryMatcherRegexp, "equal": sqlmock.QueryMatcherEqual}
	places := map[string]func(mockScenario, *testing.T){
		"standalone":        mockScenario.direct,
		"nested":            mockScenario.nested,
		"joined":            inMockTransaction(mockScenario.direct),
		"joined and nested": inMockTransaction(mockScenario.nested),
	}
	config := idempotency.Config{Table: "app.Keys", Wait: -time.Second, Digest: idempotency.JSONDigest()}
	eachMock(t, func(t *testing.T, d mockDialect) {
		for name, matcher := range matchers {
			for place, run := range places {
				for i, first := range d.outcomes(nil) {
					t.Run(name+"/"+place+"/"+first.name, func(t *testing.T) {
						db, mock := d.open(t, matcher)
						requireNoError(t, db.Use(idempotency.New(config)))
						all := d.outcomes(mock)
						series := []mockOutcome{all[i], all[i], all[0], all[i]}
						run(mockScenario{db: db, mock: mock, expect: gormtest.Expect(mock).WithTable(config.Table), outcomes: series}, t)
						requireNoError(t, mock.ExpectationsWereMet())
					})
				}
			}
		}
	})
}

func TestMockCommitFailures(t *testing.T) {
	eachMock(t, func(t *testing.T, d mockDialect) {
		for cause, unknown := range map[error]bool{d.conflict: false, errMocked: true, driver.ErrBadConn: true} {
			db, mock := gormtest.NewMockWith(t, d.dialector)
			gormtest.Expect(mock).Claim("shop", "e").Won().FailsToCommit(cause)
			_, err := idempotency.Do(db, "shop", "e", nil, noWrites)
			assertError(t, err, cause, "")
			if errors.Is(err, idempotency.ErrOutcomeUnknown) != unknown {
				t.Errorf("got %v; want ErrOutcomeUnknown: %t", err, unknown)
			}

			db, mock = gormtest.NewMockWith(t, d.dialector)
			mock.ExpectBegin()
			gormtest.Expect(mock).InTransaction().Claim("shop", "e").Won().FailsToCommit(cause)
			_, err = idempotency.Do(db.Begin(), "shop", "e", nil, noWrites)
			assertError(t, err, cause, "")
		}
	})
}

func TestMockClaimConflict(t *testing.T) {
	eachMock(t, func(t *testing.T, d mockDialect) {
		db, mock := gormtest.NewMockWith(t, d.dialector)
		claim := gormtest.Expect(mock).Claim("shop", mockEvent)
		claim.Fails(d.conflict)
		want := mockOutcome{err: d.conflict}
		if retries := db.Name() != "sqlite"; retries {
			claim.Won().Commits()
			want = mockOutcome{handler: noWrites, result: `200 [] "" false`}
		}
		want.deliver(t, db)
	})
}
