package storetest

import (
	"database/sql"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

func failureTests(capabilities Capabilities) []testCase {
	if !capabilities.FailureLog {
		return []testCase{{name: "None", run: testNoFailureLog}}
	}
	return []testCase{
		{name: "Write", run: testWriteFailures},
		{name: "Sweep", run: testSweepFailures},
		{name: "Errors", run: testFailureLogErrors},
	}
}

var failuresTable = store.Table{Name: store.DefaultTable}.Failures().Name

func testNoFailureLog(f *fixture) {
	wantEqual(f, "Failures", f.store.Failures(), nil)
}

func (f *fixture) failureLog() store.FailureLog {
	f.Helper()
	log := f.store.Failures()
	if log == nil {
		f.Fatal("Failures: got nil, want a log")
	}
	return log
}

// failureOf returns one failed delivery of an event, some time ago.
func failureOf(key store.Key, age time.Duration, reason string) store.Failure {
	at := now().Add(-age)
	return store.Failure{Key: key, Times: 1, First: at, Last: at, Reason: reason, KeyChecked: true}
}

func (f *fixture) writeFailures(failures ...store.Failure) {
	f.Helper()
	f.noError("WriteFailures", f.failureLog().WriteFailures(f.ctx, f.pool, failures))
}

// wantFailures compares times roughly, because a store may convert them to the database's clock. The tests' failures
// are hours apart.
func (f *fixture) wantFailures(what string, got []store.Failure, want ...store.Failure) {
	f.Helper()
	if len(got) != len(want) {
		f.Errorf("%s: got %+v, want %+v", what, got, want)
		return
	}
	for i := range want {
		sameFields := got[i].Key == want[i].Key && got[i].Times == want[i].Times && got[i].Reason == want[i].Reason
		timeError := max(got[i].First.Sub(want[i].First).Abs(), got[i].Last.Sub(want[i].Last).Abs())
		if !sameFields || timeError > 30*time.Minute {
			f.Errorf("%s: failure %d: got %+v, want %+v", what, i, got[i], want[i])
		}
	}
}

// testWriteFailures checks that the table merges the failures of an event as store.Failure.Add does.
func testWriteFailures(f *fixture) {
	key := f.key(`é '"\`)
	unchecked := failureOf(key, 4*time.Hour, "cancelled")
	unchecked.KeyChecked = false

	want := failureOf(key, 8*time.Hour, `it's "quoted" \ é`)
	want.Times = 3
	other := failureOf(f.key("other"), time.Hour, "other")
	f.writeFailures(want, other)
	f.wantFailures("first failure", f.findFailures(key), want)

	for _, later := range []store.Failure{
		failureOf(key, 6*time.Hour, store.MismatchReason),
		unchecked,
		failureOf(key, 2*time.Hour, "handler failed"),
	} {
		f.writeFailures(later)
		want.Add(later)
		f.wantFailures("after "+later.Reason, f.findFailures(key), want)
	}
	f.wantFailures("other event", f.findFailures(other.Key), other)
}

func testSweepFailures(f *fixture) {
	f.writeFailures(
		failureOf(f.key("recent"), time.Hour, "failed"),
		failureOf(f.key("expired"), 2*day, "failed"),
		failureOf(f.key("resolved"), time.Hour, "failed"),
		failureOf(f.key("mismatch"), time.Hour, store.MismatchReason),
	)
	f.deliver(f.key("resolved"))
	f.insert(agedKey(f.key("mismatch"), 5*time.Hour, day))

	trimmed, err := f.failureLog().TrimFailures(f.ctx, f.pool)
	f.noError("TrimFailures", err)
	wantEqual(f, "rows trimmed from a small table", trimmed, 0)
	f.wantColumn(failuresTable, "event_id", []string{"recent", "expired", "resolved", "mismatch"})

	more, err := f.failureLog().SweepFailures(f.ctx, f.pool, day)
	f.noError("SweepFailures", err)
	wantEqual(f, "more", more, false)
	f.wantColumn(failuresTable, "event_id", []string{"recent", "mismatch"})
}

func testFailureLogErrors(f *fixture) {
	log := f.failureLog()
	failures := []store.Failure{failureOf(f.key("event"), time.Hour, "failed")}

	err := f.missingTableStore().Failures().WriteFailures(f.ctx, f.pool, failures)
	wantEqual(f, "IsTableInaccessible without a table", log.IsTableInaccessible(err), true)
	wantEqual(f, "IsTransient without a table", log.IsTransient(err), false)

	f.noError("WriteFailures", log.WriteFailures(f.ctx, f.beginTx(f.pool, sql.LevelDefault), failures))
	err = log.WriteFailures(f.ctx, log.WithLockTimeout(f.pool, 10*time.Millisecond), failures)
	f.wantLockTimeout("WriteFailures of a locked row", err)
	wantEqual(f, "IsTableInaccessible for a locked row", log.IsTableInaccessible(err), false)
	wantEqual(f, "IsTransient for a locked row", log.IsTransient(err), true)

	wantEqual(f, "Reason of the application's error", log.Reason(errTest), "")
	f.exec(f.pool, insertEffect, "secret")
	for _, query := range []string{"INSERT INTO effects (name) VALUES ('secret')", "SELECT secret FROM effects"} {
		if reason := log.Reason(f.tryExec(f.pool, query)); reason == "" || strings.Contains(reason, "secret") {
			f.Errorf("Reason for %s: got %q, want a description that does not quote the statement", query, reason)
		}
	}
}
