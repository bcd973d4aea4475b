package stores_test

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/DATA-DOG/go-sqlmock"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
)

// mockBatch is neither sorted nor ASCII, and repeats an event.
var mockBatch = []idempotency.Event{
	{ID: "c", Body: []byte(`{"n": 1}`)}, {ID: "é", Body: []byte("2")}, {ID: "a"}, {ID: "c", Body: []byte(`{"n": 1}`)},
}

// batchExpecter is gormtest.Expectations or gormtest.ExpectedHandler.
type batchExpecter interface {
	Batch(source string, events ...idempotency.Event) gormtest.ExpectedBatch
	Claim(source, eventID string) gormtest.ExpectedClaim
}

type mockBatchCase struct {
	name   string
	expect func(e batchExpecter)

	// poison is an event for which the handler fails.
	poison string

	// want lists the events of each run of the handler, and then the results.
	want string
}

func (d mockDialect) batchCases(mock sqlmock.Sqlmock) []mockBatchCase {
	all := func(e batchExpecter) gormtest.ExpectedBatch { return e.Batch("shop", mockBatch...) }
	write := func(batch gormtest.ExpectedBatch) gormtest.ExpectedHandler {
		won := batch.Won()
		mock.ExpectExec(mockWrite).WillReturnResult(sqlmock.NewResult(0, 1))
		return won
	}
	return []mockBatchCase{
		{name: "won", expect: func(e batchExpecter) { write(all(e)).Commits() }, want: "[céa] new new new replay"},
		{
			name:   "one replay",
			expect: func(e batchExpecter) { write(all(e).WithReplayed("c")).Commits() },
			want:   "[éa] replay new new replay",
		},
		{
			name:   "mismatch and in flight",
			expect: func(e batchExpecter) { write(all(e).WithMismatch("é").WithInFlight("a")).Commits() },
			want:   "[c] new mismatch in-flight replay",
		},
		{name: "replays", expect: func(e batchExpecter) { all(e).Replayed() }, want: "[] replay replay replay replay"},
		{
			name:   "nothing to claim",
			expect: func(e batchExpecter) { all(e).WithInFlight("c").Replayed() },
			want:   "[] in-flight replay replay in-flight",
		},
		{
			name: "bisection",
			expect: func(e batchExpecter) {
				write(all(e).WithReplayed("a")).RollsBack()
				write(e.Batch("shop", mockBatch[0])).Commits()
				write(e.Batch("shop", mockBatch[1])).RollsBack()
			},
			poison: "é",
			want:   "[cé c é] new mocked replay replay",
		},
		{name: "claim error", expect: func(e batchExpecter) { all(e).Fails(errMocked) }, want: "[] mocked mocked mocked mocked"},
	}
}

func (c mockBatchCase) deliver(t *testing.T, db *gorm.DB) {
	t.Helper()
	var runs []string
	results, _ := idempotency.DoBatch(db, "shop", mockBatch, func(tx *gorm.DB, fresh []idempotency.Event) error {
		var ids []string
		for _, event := range fresh {
			ids = append(ids, event.ID)
		}
		runs = append(runs, strings.Join(ids, ""))
		if err := emptyCarts(tx); err != nil || !slices.Contains(ids, c.poison) {
			return err
		}
		return errMocked
	})
	got := fmt.Sprint(runs)
	for _, result := range results {
		got += " " + describeBatchResult(result)
	}
	if got != c.want {
		t.Fatalf("%s: got %s, want %s", c.name, got, c.want)
	}
}

func describeBatchResult(result idempotency.BatchResult) string {
	switch {
	case result.Replayed:
		return "replay"
	case result.Err == nil:
		return "new"
	case errors.Is(result.Err, idempotency.ErrDigestMismatch):
		return "mismatch"
	case errors.Is(result.Err, idempotency.ErrInFlight):
		return "in-flight"
	case errors.Is(result.Err, errMocked):
		return "mocked"
	}
	return result.Err.Error()
}

// Each case occurs as the first call on a mock, as a repetition, and between single deliveries of one of its events.
func TestMockBatches(t *testing.T) {
	run := func(t *testing.T, c mockBatchCase, e batchExpecter) func(*gorm.DB) error {
		for range 2 {
			c.expect(e)
			e.Claim("shop", "c").Won().Commits()
		}
		return func(db *gorm.DB) error {
			for range 2 {
				c.deliver(t, db)
				requireNoError(t, doOnce(db, "c", noWrites))
			}
			return nil
		}
	}
	eachMock(t, func(t *testing.T, d mockDialect) {
		for i, named := range d.batchCases(nil) {
			t.Run("standalone/"+named.name, func(t *testing.T) {
				db, mock := gormtest.NewMockWith(t, d.dialector)
				requireNoError(t, run(t, d.batchCases(mock)[i], gormtest.Expect(mock))(db))
			})
			t.Run("own mock/"+named.name, func(t *testing.T) {
				db, mock := d.open(t, sqlmock.QueryMatcherEqual)
				config := idempotency.Config{Table: "app.Keys", Wait: -time.Second, Digest: idempotency.JSONDigest()}
				requireNoError(t, db.Use(idempotency.New(config)))
				requireNoError(t, run(t, d.batchCases(mock)[i], gormtest.Expect(mock).WithTable(config.Table))(db))
				requireNoError(t, mock.ExpectationsWereMet())
			})
			t.Run("joined/"+named.name, func(t *testing.T) {
				db, mock := gormtest.NewMockWith(t, d.dialector)
				mock.ExpectBegin()
				deliver := run(t, d.batchCases(mock)[i], gormtest.Expect(mock).InTransaction())
				mock.ExpectCommit()
				requireNoError(t, db.Transaction(deliver))
			})
			t.Run("nested/"+named.name, func(t *testing.T) {
				db, mock := gormtest.NewMockWith(t, d.dialector)
				outer := gormtest.Expect(mock).Claim("shop", "outer").Won()
				deliver := run(t, d.batchCases(mock)[i], outer)
				outer.Commits()
				requireNoError(t, doOnce(db, "outer", deliver))
			})
		}
	})
}

// On PostgreSQL, a transaction with this many keys would reserve locks.
func TestMockLargestBatchesInOneTransaction(t *testing.T) {
	eachMock(t, func(t *testing.T, d mockDialect) {
		db, mock := gormtest.NewMockWith(t, d.dialector)
		events := make([]idempotency.Event, 500)
		for i := range events {
			events[i].ID = fmt.Sprint(i)
		}
		mock.ExpectBegin()
		tx := db.Begin()
		for _, source := range []string{"shop", "bank"} {
			gormtest.Expect(mock).InTransaction().Batch(source, events...).Won().Commits()
			_, err := idempotency.DoBatch(tx, source, events, func(*gorm.DB, []idempotency.Event) error { return nil })
			requireNoError(t, err)
		}
	})
}

func TestMockBatchCommitFails(t *testing.T) {
	eachMock(t, func(t *testing.T, d mockDialect) {
		db, mock := gormtest.NewMockWith(t, d.dialector)
		gormtest.Expect(mock).Batch("shop", mockBatch...).Won().FailsToCommit(errMocked)
		_, err := idempotency.DoBatch(db, "shop", mockBatch, func(*gorm.DB, []idempotency.Event) error { return nil })
		assertError(t, err, idempotency.ErrOutcomeUnknown, "")
	})
}

// logRecordingTB also records what a test logs.
type logRecordingTB struct{ *recordingTB }

func (l logRecordingTB) Logf(format string, args ...any) { l.Errorf(format, args...) }

// Nothing else is printed: neither the plugin's SQL, nor the failures that follow from the first.
func TestMockMismatchIsOneLine(t *testing.T) {
	eachMock(t, func(t *testing.T, d mockDialect) {
		cases := map[string]func(db *gorm.DB, mock *gormtest.Mock){
			`got the (claim|lookup) of "evt_1" from "shop", want the (claim|lookup) of "evt_2" from "shop"`: func(db *gorm.DB, mock *gormtest.Mock) {
				gormtest.Expect(mock).Claim("shop", "evt_2").Won().Commits()
				_ = doOnce(db, "evt_1", noWrites)
			},
			`got the \w+ of "a", "b" from "shop", want the \w+ of "a", "c" from "shop" \(mock_batch_test.go:`: func(db *gorm.DB, mock *gormtest.Mock) {
				gormtest.Expect(mock).Batch("shop", idempotency.Event{ID: "a"}, idempotency.Event{ID: "c"}).Won().Commits()
				_, _ = idempotency.DoBatch(db, "shop", []idempotency.Event{{ID: "a"}, {ID: "b"}}, func(*gorm.DB, []idempotency.Event) error { return nil })
			},
			"with status 201 and body `8`, want the completion .* with status 201 and body `7`": func(db *gorm.DB, mock *gormtest.Mock) {
				gormtest.Expect(mock).Claim("shop", "e").Won().Responds(201, 7).Commits()
				_ = doOnce(db, "e", respondWith(201, 8))
			},
			`got .INSERT INTO .* with \(f\), want Expect.* with \(e\)`: func(db *gorm.DB, mock *gormtest.Mock) {
				won := gormtest.Expect(mock).Claim("shop", "e").Won()
				d.expectOrder(mock, "e")
				won.Commits()
				_ = doOnce(db, "e", createOrder("f"))
			},
			"this statement needs ExpectExec": func(db *gorm.DB, mock *gormtest.Mock) {
				mock.ExpectQuery(mockWrite)
				_ = emptyCarts(db)
			},
			"an argument has the type int64, not string": func(db *gorm.DB, mock *gormtest.Mock) {
				mock.ExpectExec(mockWrite).WithArgs("1")
				db.Exec(mockWrite+" WHERE id = ?", 1)
			},
			"got no further statement, want BEGIN": func(_ *gorm.DB, mock *gormtest.Mock) { mock.ExpectBegin() },
		}
		for want, test := range cases {
			w := &recordingTB{TB: t}
			test(gormtest.NewMockWith(logRecordingTB{recordingTB: w}, d.dialector))
			for _, cleanup := range slices.Backward(w.cleanups) {
				cleanup()
			}
			output := strings.Join(w.failures, "\n")
			t.Log(output)
			if strings.Contains(output, "\n") || !regexp.MustCompile(want).MatchString(output) {
				t.Errorf("got:\n%s\nwant one line that matches %s", output, want)
			}
		}
	})
}
