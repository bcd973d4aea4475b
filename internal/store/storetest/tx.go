package storetest

import (
	"bytes"
	"context"
	"database/sql"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

func txTests() []testCase {
	allModes := slices.Concat(standaloneModes, joinedModes)
	return []testCase{
		{name: "ClaimFreeKey", run: inModes(allModes, testClaimFreeKey)},
		{name: "ClaimStoredKey", run: inModes(allModes, testClaimStoredKey)},
		{name: "ClaimLockedKey", run: inModes(allModes, testClaimLockedKey)},
		{name: "ClaimComparesBytes", run: inModes(allModes, testClaimComparesBytes)},
		{name: "ClaimSweptKey", run: inModes(allModes, testClaimSweptKey)},
		{name: "ClaimAfterSnapshot", run: testClaimAfterSnapshot},
		{name: "ClaimAfterParentRead", run: inModes(joinedModes, testClaimAfterParentRead)},
		{name: "ClaimBatchMixedStates", run: inModes(allModes, testClaimBatchMixedStates)},
		{name: "ClaimBatchLockedKeys", run: inModes(allModes, testClaimBatchLockedKeys)},
		{name: "ClaimBatchSizes", run: inModes(allModes, testClaimBatchSizes)},
		{name: "IncompleteRow", run: inModes(allModes, testIncompleteRow)},
		{name: "MissingTable", run: inModes(allModes, testMissingTable)},
		{name: "LockedTable", run: inModes(allModes, testLockedTable)},
		{name: "Peek", run: inModes(allModes, testPeek)},
		{name: "Find", run: inModes(standaloneModes, testFind)},
		{name: "Conn", run: inModes(allModes, testConn)},
		{name: "CommitDeletedKey", run: inModes(allModes, testCommitDeletedKey)},
		{name: "CommitAfterCancel", run: inModes(allModes, testCommitAfterCancel)},
		{name: "CommitAfterHandlerRollback", run: inModes(allModes, testCommitAfterHandlerRollback)},
		{name: "Savepoint", run: inModes(joinedModes, testSavepoint)},
		{name: "Timeout", run: testTimeout},
		{name: "Logger", run: inModes(allModes, testLogger)},
	}
}

func testClaimFreeKey(f *fixture) {
	key := f.key("event")
	c := f.newCall()
	c.retention = 36*time.Hour + 1500*time.Microsecond
	tx := c.begin()
	state := tx.claim(key)
	wantEqual(f, "Claim", state.Status, store.Claimed)
	f.wantRow("Claim", state.Row, store.Row{ClaimedAt: state.Row.ClaimedAt})
	f.wantNoRow(key)
	tx.commit(key, responseOf(key))

	record := f.mustGet(key)
	f.wantBytes("Digest", record.Digest, digestOf(key))
	f.wantTime("ClaimedAt", record.ClaimedAt, state.Row.ClaimedAt)
	if record.CompletedAt == nil || record.ExpiresAt == nil {
		f.Fatalf("got CompletedAt %v and ExpiresAt %v, want both", record.CompletedAt, record.ExpiresAt)
	}
	wantEqual(f, "stored retention", record.ExpiresAt.Sub(record.ClaimedAt), c.retention)

	// The tolerance is smaller than the offset of any time zone, and far larger than the test's duration.
	if time.Since(record.ClaimedAt).Abs() > 30*time.Minute {
		f.Errorf("ClaimedAt: got %v, want about %v", record.ClaimedAt, now())
	}
}

// responses returns the responses that a store must keep byte for byte, by name.
func responses() map[string]store.Response {
	everyByte := make([]byte, 256)
	for i := range everyByte {
		everyByte[i] = byte(i)
	}
	header := map[string][]string{
		"Set-Cookie": {"b=2", "a=1", "b=2"},
		"X-Text":     {`"quoted" \ <é😀>`, ""},
	}
	return map[string]store.Response{
		"none":              {},
		"no body":           {Status: 204},
		"empty body":        {Status: 200, Body: []byte{}},
		"JSON":              {Status: 200, Body: []byte(` {"b": 1.0,  "a": "\u0000", "a": 2}` + "\n")},
		"binary":            {Status: 599, Header: header, Body: everyByte},
		"empty header":      {Status: 200, Header: map[string][]string{}, Body: []byte("text")},
		"larger than 64 kB": {Status: 200, Body: bytes.Repeat(everyByte, 300)},
	}
}

func testClaimStoredKey(f *fixture) {
	for name, response := range responses() {
		key := f.key(name)
		first := f.begin()
		first.mustClaim(key)
		first.commit(key, response)

		// The row has the digest of the first claim. Comparing digests is the caller's job.
		duplicate := f.begin()
		state, err := duplicate.Claim(key, digestOf(f.key("different payload")))
		f.noError("Claim", err)
		f.wantStored(name, state, completeRow(key, first.claimedAt, response))
		duplicate.rollback()
	}
}

// wantClaimWhileHeld claims a key while another transaction holds some key. Without row locks, the holder has locked
// the whole database, which is an error and not a status.
func (f *fixture) wantClaimWhileHeld(key store.Key, withRowLocks store.KeyStatus) {
	f.Helper()
	tx := f.newRivalCall().begin()
	state, err := tx.Claim(key, digestOf(key))
	if f.store.HasRowLocks() {
		f.noError("Claim", err)
		wantEqual(f, "Claim of "+key.String(), state.Status, withRowLocks)
	} else {
		f.wantLockTimeout("Claim of "+key.String(), err)
	}
	tx.rollback()
}

func testClaimLockedKey(f *fixture) {
	key := f.key("event")
	holder := f.begin()
	holder.mustClaim(key)
	f.wantClaimWhileHeld(key, store.Locked)
	f.wantClaimWhileHeld(f.key("neighbour"), store.Claimed)
	f.wantClaimWhileHeld(store.Key{Source: f.source + "2", EventID: key.EventID}, store.Claimed)
	holder.rollback()
	f.wantNoRow(key)

	// The rollback has freed the key.
	holder = f.begin()
	holder.mustClaim(key)
	holder.commit(key, responseOf(key))
	f.wantStored("Claim after the commit", f.begin().claim(key), completeRow(key, holder.claimedAt, responseOf(key)))
}

// similarTexts returns strings that a collation, a column type, an encoding or a pattern could confuse.
func similarTexts() []string {
	return []string{
		"e", "E", "e ", " e", "\u00e9", "e\u0301", "ss", "ß", "😀", "😁", "?", "7", "007", "7.0", "%", "_", `'"\`, `\u00e9`,
	}
}

func testClaimComparesBytes(f *fixture) {
	longestSource := f.source + strings.Repeat("s", 255-len(f.source))
	keys := []store.Key{
		{Source: longestSource, EventID: strings.Repeat("e", 1023) + "1"},
		{Source: longestSource, EventID: strings.Repeat("e", 1023) + "2"},
		{Source: f.source + "a", EventID: "bc"},
		{Source: f.source + "ab", EventID: "c"},
	}
	for _, text := range similarTexts() {
		keys = append(keys, f.key(text), store.Key{Source: f.source + text, EventID: "event"})
	}

	rows := make(map[store.Key]store.Row)
	for _, key := range keys {
		tx := f.begin()
		tx.mustClaim(key)
		tx.commit(key, responseOf(key))
		rows[key] = completeRow(key, tx.claimedAt, responseOf(key))
	}
	for _, key := range keys {
		tx := f.begin()
		f.wantStored(key.String(), tx.claim(key), rows[key])
		tx.rollback()
	}
}

// testClaimSweptKey runs a sweep right after the claim's INSERT has found an expired row. If the sweep deletes the row,
// the lookup finds nothing, which must not be mistaken for a key in flight.
func testClaimSweptKey(f *fixture) {
	f.exec(f.pool, "DELETE FROM idempotency_keys") // The sweep would find the keys of other modes.
	expired := agedKey(f.key("event"), 2*day, day)
	f.insert(expired)
	sweep := f.newSweep(policy(nil), f.txRunner(f.shortWaitConn()))

	// The logger may run on another goroutine, where the test must not be stopped.
	var (
		swept    bool
		result   store.SweepResult
		sweepErr error
	)
	c := f.newCall()
	c.logger = traceFunc(func(query string) {
		if strings.HasPrefix(query, "INSERT") && !swept {
			swept = true
			result, sweepErr = sweep.Delete(f.ctx, 10)
		}
	})
	tx := c.begin()
	state := tx.claim(expired.key)
	f.noError("Sweep.Delete", sweepErr)

	if !f.config.Capabilities.SweepCanInterruptClaim {
		wantEqual(f, "swept keys", result.Deleted, 0)
		f.wantStored("Claim", state, completeRow(expired.key, expired.claimedAt, store.Response{}))
		return
	}
	wantEqual(f, "swept keys", result.Deleted, 1)
	if state.Status != store.Claimed {
		f.Fatalf("Claim: got %v, want %v", state.Status, store.Claimed)
	}
	tx.commit(expired.key, responseOf(expired.key))
	f.wantBytes("Body", f.mustGet(expired.key).Body, responseOf(expired.key).Body)
}

// testClaimAfterSnapshot commits a key that the claiming transaction's snapshot may not contain.
func testClaimAfterSnapshot(f *fixture) {
	key := f.key("event")
	c := f.newCall()
	c.mode.isolation = sql.LevelRepeatableRead
	beginner := c.standaloneBeginner()
	tx := c.beginWith(beginner)
	wantEqual(f, "Find", tx.find(key), nil)
	want := f.deliver(key)

	state, err := tx.Claim(key, digestOf(key))
	if !errors.Is(err, store.ErrRetryTx) {
		f.noError("Claim", err)
		f.wantStored("Claim", state, want)
	}
	tx.rollback()
	f.wantStored("Claim in the call's next transaction", c.beginWith(beginner).claim(key), want)
}

// testClaimAfterParentRead commits a key after the application's transaction has read.
func testClaimAfterParentRead(f *fixture) {
	key := f.key("event")
	c := f.newRivalCall()
	c.parent = f.beginTx(c.conn, f.mode.isolation)
	queryValue[int](f, c.parent, countEffects)
	want := f.deliver(key)

	state, err := c.begin().Claim(key, digestOf(key))
	if !f.store.HasRowLocks() { // A single writer cannot start from an outdated snapshot.
		f.wantLockTimeout("Claim", err)
		return
	}
	if f.mode.isolation == sql.LevelDefault && f.rejectsNewerRows() {
		wantEqual(f, "Claim fails transiently", f.store.IsTransient(err), true)
		return
	}
	f.noError("Claim", err)
	f.wantStored("Claim", state, want)
}

// keyMethods returns the methods of store.Tx that report the state of a key, by name.
func keyMethods() map[string]func(store.Tx, store.Key) (store.KeyState, error) {
	return map[string]func(store.Tx, store.Key) (store.KeyState, error){
		"Claim":      claimOne,
		"ClaimBatch": claimBatchOfOne,
		"Peek":       store.Tx.Peek,
	}
}

func claimOne(tx store.Tx, key store.Key) (store.KeyState, error) {
	return tx.Claim(key, digestOf(key))
}

func testIncompleteRow(f *fixture) {
	row := incompleteKey(f.key("event"))
	f.insert(row)
	for name, method := range keyMethods() {
		tx := f.begin()
		state, err := method(tx, row.key)
		f.noError(name, err)
		f.wantStored(name, state, store.Row{Digest: digestOf(row.key), ClaimedAt: row.claimedAt, Complete: false})
		tx.rollback()
	}
}

func testMissingTable(f *fixture) {
	for name, method := range keyMethods() {
		c := f.newCall()
		c.store = f.missingTableStore()
		tx := c.begin()
		_, err := method(tx, f.key("event"))
		f.wantError(name, err, store.ErrSchema)
		tx.rollback()
	}
}

// testLockedTable checks that a lock on the whole table is not reported as a key in flight.
func testLockedTable(f *fixture) {
	f.deliver(f.key("earlier")) // The store has checked the schema, so the claim itself is blocked by the lock.
	conn := f.shortWaitConn()
	locker := f.reserveConn()
	f.exec(locker, f.config.Statements.LockTable)
	defer f.exec(locker, f.config.Statements.UnlockTable)

	for _, name := range []string{"Claim", "ClaimBatch"} {
		c := f.newCall()
		c.conn = conn
		tx := c.begin()
		_, err := keyMethods()[name](tx, f.key("event"))
		f.wantLockTimeout(name, err)
		tx.rollback()
	}
}

func testPeek(f *fixture) {
	peek := func(key store.Key) (*attempt, store.KeyState) {
		f.Helper()
		c := f.newCall()
		c.logger = traceFunc(func(query string) {
			wantEqual(f, "table that Peek writes", sqltext.WrittenTable(query), "")
		})
		tx := c.begin()
		return tx, tx.peek(key)
	}

	// The first Peek must not hold the key against the second.
	key := f.key("event")
	first, state := peek(key)
	wantEqual(f, "Peek of a free key", state.Status, store.Free)
	second, state := peek(key)
	wantEqual(f, "concurrent Peek of a free key", state.Status, store.Free)
	first.rollback()
	second.rollback()
	f.wantNoRow(key)

	want := store.Free
	if slices.Contains(f.config.Capabilities.PeekSeesHolderAt, f.mode.isolation) {
		want = store.Locked
	}
	holder := f.hold(key)
	tx, state := peek(key)
	wantEqual(f, "Peek of a held key", state.Status, want)
	tx.rollback()

	holder.commit(key, responseOf(key))
	_, state = peek(key)
	f.wantStored("Peek of a stored key", state, completeRow(key, holder.claimedAt, responseOf(key)))
}

func testFind(f *fixture) {
	// A claim may follow a lookup that has found nothing.
	key := f.key("event")
	holder := f.begin()
	wantEqual(f, "Find of a free key", holder.find(key), nil)
	holder.mustClaim(key)

	tx := f.begin()
	wantEqual(f, "Find of a held key", tx.find(key), nil)
	tx.rollback()
	response := responses()["binary"]
	holder.commit(key, response)

	// An uncommitted deletion locks the row, which Find ignores.
	deleter := f.beginTx(f.pool, sql.LevelDefault)
	f.noError("DeleteJoined", f.store.DeleteJoined(f.ctx, executor(deleter), store.DeleteParams{Key: key}))
	row := f.begin().find(key)
	if row == nil {
		f.Fatal("Find of a stored key: got nil, want its row")
	}
	f.wantRow("Find of a stored key", *row, completeRow(key, holder.claimedAt, response))

	c := f.newCall()
	c.store = f.missingTableStore()
	_, err := c.begin().Find(key)
	f.wantError("Find without a table", err, store.ErrSchema)
}

func testConn(f *fixture) {
	key := f.key("event")
	tx := f.begin()
	tx.mustClaim(key)
	f.exec(tx.Conn(), insertEffect, "rolled back")
	tx.rollback()
	f.wantNoRow(key)
	f.wantEffects()

	tx = f.begin()
	tx.mustClaim(key)
	f.exec(tx.Conn(), insertEffect, "committed")
	wantEqual(f, "effects that the handler sees", queryValue[int](f, tx.Conn(), countEffects), 1)
	f.wantEffects()
	tx.commit(key, responseOf(key))
	f.mustGet(key)
	f.wantEffects("committed")
}

// testCommitDeletedKey checks that a handler's writes do not commit without the key, which would let the event be
// reprocessed.
func testCommitDeletedKey(f *fixture) {
	key := f.key("event")
	claimAndDelete := func() *attempt {
		f.Helper()
		tx := f.begin()
		tx.mustClaim(key)
		f.exec(tx.Conn(), insertEffect, "effect")
		f.exec(tx.Conn(), "DELETE FROM idempotency_keys WHERE source = ? AND event_id = ?", key.Source, key.EventID)
		return tx
	}

	tx := claimAndDelete()
	f.wantCertainFailure("Commit", tx.Commit(key, responseOf(key)))
	tx.rollback()
	f.wantEffects()

	tx = claimAndDelete()
	if f.config.Capabilities.ChecksKeyWithoutResponse {
		f.wantCertainFailure("Commit without a response", tx.Commit(key, store.Response{}))
		tx.rollback()
		f.wantEffects()
	} else {
		tx.commit(key, store.Response{})
		f.wantEffects("effect")
	}
	f.wantNoRow(key)
}

func testCommitAfterCancel(f *fixture) {
	cancelAndCommit := func(key store.Key, response store.Response) {
		f.Helper()
		ctx, cancel := context.WithCancel(f.ctx)
		defer cancel()
		c := f.newCall()
		c.ctx = ctx
		tx := c.begin()
		tx.mustClaim(key)
		f.exec(tx.Conn(), insertEffect, key.String())
		cancel()

		f.wantCertainFailure("Commit of "+key.String(), tx.Commit(key, response))
		tx.rollback()
		f.wantNoRow(key)
		f.wantEffects()
	}
	cancelAndCommit(f.key("with a response"), store.Response{Status: 204})
	cancelAndCommit(f.key("without a response"), store.Response{})
}

// testCommitAfterHandlerRollback checks that Commit does not report success for a transaction that is gone.
func testCommitAfterHandlerRollback(f *fixture) {
	key := f.key("event")
	tx := f.begin()
	tx.mustClaim(key)
	f.noError("the handler's rollback", gormconn.Rollback(tx.Conn()))
	if err := tx.Commit(key, responseOf(key)); err == nil {
		f.Error("Commit: got no error, want one")
	}
	tx.commitParent()
	f.wantNoRow(key)
}

// testSavepoint checks that joined calls end only their own part of the application's transaction.
func testSavepoint(f *fixture) {
	kept := f.key("kept")
	dropped := f.key("dropped")
	runCalls := func() *sql.Tx {
		f.Helper()
		c := f.newCall()
		c.parent = f.beginTx(f.pool, f.mode.isolation)
		f.exec(c.parent, insertEffect, "before")

		tx := c.begin()
		tx.mustClaim(kept)
		f.exec(tx.Conn(), insertEffect, "kept")
		tx.commitOnly(kept, responseOf(kept))
		want := completeRow(kept, tx.claimedAt, responseOf(kept))

		tx = c.begin()
		tx.mustClaim(dropped)
		f.exec(tx.Conn(), insertEffect, "dropped")
		tx.rollbackOnly()

		tx = c.begin()
		f.wantStored("duplicate in the same transaction", tx.claim(kept), want)
		tx.rollbackOnly()

		f.exec(c.parent, insertEffect, "after")
		return c.parent
	}

	parent := runCalls()
	f.wantClaimWhileHeld(kept, store.Locked)
	f.noError("roll back the application's transaction", parent.Rollback())
	f.wantNoRow(kept)
	f.wantEffects()

	f.noError("commit the application's transaction", runCalls().Commit())
	f.mustGet(kept)
	f.wantNoRow(dropped)
	f.wantEffects("before", "kept", "after")
}

// testTimeout uses a timeout that has passed before the first statement.
func testTimeout(f *fixture) {
	key := f.key("event")
	c := f.newCall()
	c.timeout = time.Nanosecond

	tx, err := c.standaloneBeginner().Begin(context.WithoutCancel(f.ctx), time.Now())
	if err == nil { // The store has delayed BEGIN, or the clock has not advanced yet.
		const windowsClockTick = 16 * time.Millisecond
		time.Sleep(3 * windowsClockTick)
		_, err = claimOne(tx, key)
		f.noError("Rollback", tx.Rollback())
	}
	f.wantError("claim with a context without a deadline", err, context.DeadlineExceeded)

	// The context of the test has a deadline, so the timeout does not apply.
	withDeadline := c.begin()
	withDeadline.mustClaim(key)
	withDeadline.commit(key, responseOf(key))
}

func testLogger(f *fixture) {
	key := f.key("secret")
	var log strings.Builder
	c := f.newCall()
	c.logger = traceFunc(func(query string) { log.WriteString(query + "\n") })
	tx := c.begin()
	tx.mustClaim(key)
	tx.commit(key, store.Response{Status: 200, Header: map[string][]string{"X": {"secret"}}, Body: []byte("secret")})

	for _, verb := range []string{"INSERT", "UPDATE"} {
		if !strings.Contains(log.String(), verb) {
			f.Errorf("got the log %q, want an %s in it", &log, verb)
		}
	}
	if strings.Contains(log.String(), "secret") {
		f.Errorf("got the log %q, want no arguments in it", &log)
	}
}

// rejectsNewerRows reports whether the server's default level fails a lock on a row that is newer than the snapshot.
func (f *fixture) rejectsNewerRows() bool {
	f.Helper()
	var isOn bool // Only MariaDB has the variable.
	return f.pool.QueryRowContext(f.ctx, "SELECT @@innodb_snapshot_isolation").Scan(&isOn) == nil && isOn
}
