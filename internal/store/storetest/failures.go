package storetest

import (
	"context"
	"database/sql"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

func failureTests() []testCase {
	return []testCase{
		{name: "Write", run: testWriteFailures},
		{name: "Sweep", run: testSweepFailures},
		{name: "WriteMany", run: testWriteManyFailures},
		{name: "SweepIgnoresKeysInFlight", run: testFailureSweepIgnoresKeysInFlight},
		{name: "SweepKeepsANewMismatch", run: testFailureSweepKeepsANewMismatch},
		{name: "Errors", run: testFailureLogErrors},
	}
}

var failuresTable = store.Table{Name: store.DefaultTable}.Failures().Name

// failureOf returns one failed delivery of an event, some time ago.
func failureOf(key store.Key, age time.Duration, reason string) store.Failure {
	at := now().Add(-age)
	return store.Failure{Key: key, Times: 1, First: at, Last: at, Reason: reason, KeyChecked: true}
}

func (f *fixture) writeFailures(failures ...store.Failure) {
	f.Helper()
	f.noError("WriteFailures", f.store.Failures().WriteFailures(f.ctx, f.pool, failures))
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

// testWriteManyFailures checks that each row of the largest statement is merged by its own KeyChecked, and that keys are
// compared byte for byte.
func testWriteManyFailures(f *fixture) {
	var mismatches, later []store.Failure
	for n := range 250 {
		for _, prefix := range []string{"e", "E", "e ", "é"} {
			key := f.key(strconv.Itoa(n) + prefix)
			mismatches = append(mismatches, failureOf(key, 2*time.Hour, store.MismatchReason))
			failure := failureOf(key, time.Hour, strings.Repeat("😀", 200))
			failure.KeyChecked = prefix == "e"
			later = append(later, failure)
		}
	}
	f.writeFailures(mismatches...)
	f.writeFailures(later...)

	wantEqual(f, "rows", queryValue[int](f, f.pool, "SELECT count(*) FROM "+failuresTable+" WHERE times = 2"), len(later))
	for i, want := range mismatches[:4] {
		want.Add(later[i])
		f.wantFailures(want.Key.EventID, f.findFailures(want.Key), want)
	}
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

	trimmed, err := f.store.Failures().TrimFailures(f.ctx, f.pool)
	f.noError("TrimFailures", err)
	wantEqual(f, "rows trimmed from a small table", trimmed, 0)
	f.wantColumn(failuresTable, "event_id", []string{"recent", "expired", "resolved", "mismatch"})

	f.deleteObsoleteFailures()
	f.wantColumn(failuresTable, "event_id", []string{"recent", "mismatch"})
}

// A claim that has not committed resolves nothing, and a sweep does not wait for it.
func testFailureSweepIgnoresKeysInFlight(f *fixture) {
	key := f.key("in flight")
	f.writeFailures(failureOf(key, time.Hour, "failed"))
	f.hold(key)

	err := f.store.Failures().DeleteObsoleteFailures(f.ctx, f.txRunner(f.shortWaitConn()), store.Retentions{"": day})
	f.noError("DeleteObsoleteFailures", err)
	f.wantColumn(failuresTable, "event_id", []string{key.EventID})
}

// A resolved failure becomes a digest mismatch just before the sweep's first write.
func testFailureSweepKeepsANewMismatch(f *fixture) {
	key := f.key("event")
	f.writeFailures(failureOf(key, 6*time.Hour, "failed"))
	f.insert(agedKey(key, 4*time.Hour, day))
	mismatch := sync.OnceFunc(func() { f.writeFailures(failureOf(key, time.Hour, store.MismatchReason)) })
	runInTx := func(ctx context.Context, access store.Access, fn store.TxFunc) error {
		if access == store.ReadWrite {
			mismatch()
		}
		return f.txRunner(f.pool)(ctx, access, fn)
	}

	f.noError("DeleteObsoleteFailures", f.store.Failures().DeleteObsoleteFailures(f.ctx, runInTx, store.Retentions{"": day}))
	f.wantColumn(failuresTable, "reason", []string{store.MismatchReason})
}

func (f *fixture) deleteObsoleteFailures() {
	f.Helper()
	f.noError("DeleteObsoleteFailures", f.store.Failures().DeleteObsoleteFailures(f.ctx, f.txRunner(f.pool), store.Retentions{"": day}))
}

func testFailureLogErrors(f *fixture) {
	log := f.store.Failures()
	failures := []store.Failure{failureOf(f.key("event"), time.Hour, "failed")}

	err := f.missingTableStore().Failures().WriteFailures(f.ctx, f.pool, failures)
	wantEqual(f, "IsTableInaccessible without a table", log.IsTableInaccessible(err), true)
	wantEqual(f, "IsTransient without a table", log.IsTransient(err), false)

	holder := f.beginTx(f.pool, sql.LevelDefault)
	f.noError("WriteFailures", log.WriteFailures(f.ctx, holder, failures))
	err = log.WriteFailures(f.ctx, log.WithLockTimeout(f.pool, 10*time.Millisecond), failures)
	f.wantLockTimeout("WriteFailures of a locked row", err)
	wantEqual(f, "IsTableInaccessible for a locked row", log.IsTableInaccessible(err), false)
	wantEqual(f, "IsTransient for a locked row", log.IsTransient(err), true)
	f.noError("Rollback", holder.Rollback())

	wantEqual(f, "Reason of the application's error", log.Reason(errTest), "")
	f.exec(f.pool, insertEffect, "secret")
	for _, query := range []string{"INSERT INTO effects (name) VALUES ('secret')", "SELECT secret FROM effects"} {
		if reason := log.Reason(f.tryExec(f.pool, query)); reason == "" || strings.Contains(reason, "secret") {
			f.Errorf("Reason for %s: got %q, want a description that does not quote the statement", query, reason)
		}
	}
}
