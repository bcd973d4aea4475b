package storetest

import (
	"context"
	"strconv"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// sweepTests omits the errors of Prepare, which testCheckSchema covers.
func sweepTests() []testCase {
	return []testCase{
		{name: "Limit", run: testSweepLimit},
		{name: "MinimumRetention", run: testSweepMinimumRetention},
		{name: "FallbackRetention", run: testSweepFallbackRetention},
		{name: "ResetCursor", run: testSweepResetCursor},
		{name: "EqualExpiryTimes", run: testSweepEqualExpiryTimes},
		{name: "FailedBatch", run: testSweepFailedBatch},
		{name: "Concurrent", run: testSweepConcurrent},
		{name: "RenewedKey", run: testSweepRenewedKey},
	}
}

// policy returns a policy with minimum retentions. Its fallback keeps all keys that have no expiry time.
func policy(minimum store.Retentions) store.RetentionPolicy {
	return store.RetentionPolicy{Fallback: store.Retentions{"": store.UnknownRetention}, Minimum: minimum}
}

// newSweep returns a prepared sweep.
func (f *fixture) newSweep(retention store.RetentionPolicy, runInTx store.TxRunner) store.Sweep {
	f.Helper()
	sweep := f.store.NewSweep(retention, runInTx)
	f.noError("Sweep.Prepare", sweep.Prepare(f.ctx))
	return sweep
}

func (f *fixture) wantBatch(sweep store.Sweep, limit int64, want store.SweepResult) {
	f.Helper()
	got, err := sweep.Delete(f.ctx, limit)
	f.noError("Sweep.Delete", err)
	wantEqual(f, "Sweep.Delete", got, want)
}

// insertExpired inserts keys that expired a day ago, all at the same time like those of a batch.
func (f *fixture) insertExpired(count int) {
	f.Helper()
	row := agedKey(store.Key{}, 2*day, day)
	for i := range count {
		row.key = f.key("expired " + strconv.Itoa(i))
		f.insert(row)
	}
}

// beforeCommit returns a runner that calls hook in each of its write transactions, after their statements.
func (f *fixture) beforeCommit(hook func() error) store.TxRunner {
	return func(ctx context.Context, access store.Access, fn store.TxFunc) error {
		return f.txRunner(f.pool)(ctx, access, func(ctx context.Context, e store.Executor) error {
			if err := fn(ctx, e); err != nil || access == store.ReadOnly {
				return err
			}
			return hook()
		})
	}
}

func testSweepLimit(f *fixture) {
	f.insertExpired(5)
	f.insert(agedKey(f.key("old"), 100*day, 100*day+time.Hour))
	f.deliver(f.key("new"))

	sweep := f.newSweep(policy(nil), f.txRunner(f.pool))
	f.wantBatch(sweep, 2, store.SweepResult{Deleted: 2, More: true})
	wantEqual(f, "keys left", queryValue[int](f, f.pool, "SELECT COUNT(*) FROM idempotency_keys"), 5)
	f.wantBatch(sweep, 2, store.SweepResult{Deleted: 2, More: true})
	f.wantBatch(sweep, 2, store.SweepResult{Deleted: 1})
	f.wantBatch(sweep, 2, store.SweepResult{})
	f.wantEventIDs("old", "new")
}

func testSweepMinimumRetention(f *fixture) {
	f.insert(
		agedKey(store.Key{Source: "long", EventID: "within its minimum"}, 20*day, day),
		agedKey(store.Key{Source: "long", EventID: "past its minimum"}, 40*day, day),
		agedKey(store.Key{Source: "long", EventID: "not expired"}, 40*day, 50*day),
		agedKey(store.Key{Source: "LONG", EventID: "past the default"}, 20*day, day),
		agedKey(store.Key{Source: "other", EventID: "within the default"}, 5*day, day),
		agedKey(store.Key{Source: "none", EventID: "without a minimum"}, 2*day, day),
	)
	sweep := f.newSweep(policy(store.Retentions{"": 10 * day, "long": 30 * day, "none": 0}), f.txRunner(f.pool))
	f.wantBatch(sweep, 10, store.SweepResult{Deleted: 3})
	f.wantEventIDs("within its minimum", "not expired", "within the default")
}

func testSweepFallbackRetention(f *fixture) {
	f.insert(
		keyWithoutExpiry(f.key("past the default"), 20*day),
		keyWithoutExpiry(f.key("within the default"), 5*day),
		keyWithoutExpiry(store.Key{Source: "long", EventID: "within its fallback"}, 20*day),
		agedKey(f.key("not expired"), 20*day, 30*day),
	)
	f.wantBatch(f.newSweep(policy(nil), f.txRunner(f.pool)), 10, store.SweepResult{})

	sweep := f.newSweep(store.RetentionPolicy{Fallback: store.Retentions{"": 10 * day, "long": 30 * day}}, f.txRunner(f.pool))
	f.wantBatch(sweep, 10, store.SweepResult{Deleted: 1})
	f.wantEventIDs("within the default", "within its fallback", "not expired")
}

func testSweepResetCursor(f *fixture) {
	f.insertExpired(2)
	sweep := f.newSweep(policy(nil), f.txRunner(f.pool))
	f.wantBatch(sweep, 1, store.SweepResult{Deleted: 1, More: true})

	f.insert(agedKey(f.key("before the cursor"), 10*day, day))
	sweep.ResetCursor()
	f.noError("Sweep.Prepare", sweep.Prepare(f.ctx)) // A store may apply the reset only here.
	f.wantBatch(sweep, 10, store.SweepResult{Deleted: 2})
	f.wantEventIDs()
}

// testSweepEqualExpiryTimes ends batches between keys that differ only in their source and ID. The IDs are ones that a
// driver or a collation might change.
func testSweepEqualExpiryTimes(f *fixture) {
	eventIDs := []string{"2020-01-02T03:04:05Z", "007", "7", "a", "A", "a ", "é\U0001F600", `'?\`}
	withExpiry := agedKey(store.Key{}, 20*day, day)
	withoutExpiry := keyWithoutExpiry(store.Key{}, 20*day)
	for _, eventID := range eventIDs {
		for _, source := range []string{"a", "b", "kept"} {
			withExpiry.key = store.Key{Source: source, EventID: eventID}
			withoutExpiry.key = store.Key{Source: source, EventID: eventID + "."}
			f.insert(withExpiry, withoutExpiry)
		}
	}

	retentions := store.Retentions{"": day, "kept": 30 * day}
	sweep := f.newSweep(store.RetentionPolicy{Fallback: retentions, Minimum: retentions}, f.txRunner(f.pool))
	const limit = 3
	for left := 4 * len(eventIDs); left > 0; left -= limit {
		result, err := sweep.Delete(f.ctx, limit)
		f.noError("Sweep.Delete", err)
		wantEqual(f, "deleted keys", result.Deleted, int64(min(left, limit)))
	}
	wantEqual(f, "keys left", queryValue[int](f, f.pool, "SELECT COUNT(*) FROM idempotency_keys"), 2*len(eventIDs))
	wantEqual(f, "protected keys", queryValue[int](f, f.pool, "SELECT COUNT(*) FROM idempotency_keys WHERE source = 'kept'"), 2*len(eventIDs))
}

// testSweepFailedBatch checks that a batch that is rolled back does not move the cursor.
func testSweepFailedBatch(f *fixture) {
	f.insert(agedKey(f.key("first"), 4*day, day), agedKey(f.key("second"), 3*day, day))
	failure := errTest
	sweep := f.newSweep(policy(nil), f.beforeCommit(func() error { return failure }))
	_, err := sweep.Delete(f.ctx, 2)
	f.wantError("Sweep.Delete", err, errTest)
	f.wantEventIDs("first", "second")

	failure = nil
	f.wantBatch(sweep, 10, store.SweepResult{Deleted: 2})
}

// testSweepConcurrent runs a second sweep while the first one has deleted a key and has not committed.
func testSweepConcurrent(f *fixture) {
	f.insert(agedKey(f.key("first"), 4*day, day), agedKey(f.key("second"), 3*day, day))
	want := store.SweepResult{Busy: true}
	wantLeft := []string{"second"}
	if !f.store.HasRowLocks() {
		want = store.SweepResult{Blocked: true}
	}
	if f.config.Capabilities.ConcurrentSweeps {
		want = store.SweepResult{Deleted: 1}
		wantLeft = nil
	}

	second := f.newSweep(policy(nil), f.txRunner(f.shortWaitConn()))
	first := f.newSweep(policy(nil), f.beforeCommit(func() error {
		f.wantBatch(second, 10, want)
		return nil
	}))
	f.wantBatch(first, 1, store.SweepResult{Deleted: 1, More: true})
	f.wantEventIDs(wantLeft...)
}

// testSweepRenewedKey renews a key just before the batch that would delete it begins to write.
func testSweepRenewedKey(f *fixture) {
	key := f.key("renewed")
	f.insert(agedKey(key, 4*day, day))
	renewFirst := func(ctx context.Context, access store.Access, fn store.TxFunc) error {
		if access == store.ReadWrite {
			_, err := f.pool.ExecContext(ctx, "UPDATE idempotency_keys SET expires_at = '2999-01-01 00:00:00'")
			f.noError("renew the key", err)
		}
		return f.txRunner(f.pool)(ctx, access, fn)
	}
	f.wantBatch(f.newSweep(policy(nil), renewFirst), 10, store.SweepResult{})
	f.wantEventIDs(key.EventID)
}
