package storetest

import (
	"database/sql"
	"encoding/json"
	"errors"
	"reflect"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

func storeTests() []testCase {
	return []testCase{
		{name: "RunInTx", run: testRunInTx},
		{name: "RunInTxReadOnly", run: testRunInTxReadOnly},
		{name: "Get", run: testGet},
		{name: "Delete", run: testDelete},
		{name: "DeleteJoined", run: testDeleteJoined},
		{name: "DeleteUncommittedClaim", run: testDeleteUncommittedClaim},
		{name: "CheckSchema", run: testCheckSchema},
		{name: "ConfigureModel", run: testConfigureModel},
		{name: "IsMissingObject", run: testIsMissingObject},
	}
}

var errTest = errors.New("error of the test")

func testRunInTx(f *fixture) {
	err := f.store.RunInTx(f.ctx, f.pool, store.ReadWrite, func(tx gorm.ConnPool) error {
		f.exec(tx, insertEffect, "rolled back")
		return errTest
	})
	f.wantError("RunInTx", err, errTest)
	f.wantEffects()

	err = f.store.RunInTx(f.ctx, f.pool, store.ReadWrite, func(tx gorm.ConnPool) error {
		f.exec(tx, insertEffect, "committed")
		f.wantEffects()
		return nil
	})
	f.noError("RunInTx", err)
	f.wantEffects("committed")
	wantEqual(f, "connections in use", f.pool.Stats().InUse, 0)
}

func testRunInTxReadOnly(f *fixture) {
	// At READ COMMITTED, each statement sees what has been committed before it.
	err := f.store.RunInTx(f.ctx, f.pool, store.ReadOnly, func(tx gorm.ConnPool) error {
		wantEqual(f, "rows before another commit", queryValue[int](f, tx, countEffects), 0)
		f.exec(f.pool, insertEffect, "concurrent")
		wantEqual(f, "rows after another commit", queryValue[int](f, tx, countEffects), 1)
		return nil
	})
	f.noError("RunInTx", err)

	err = f.store.RunInTx(f.ctx, f.pool, store.ReadOnly, func(tx gorm.ConnPool) error {
		return f.tryExec(tx, insertEffect, "read-only")
	})
	if f.config.Capabilities.RollsBackReads {
		f.wantEffects("concurrent")
	} else {
		f.noError("write", err)
		f.wantEffects("concurrent", "read-only")
	}
	wantEqual(f, "connections in use", f.pool.Stats().InUse, 0)
}

func testGet(f *fixture) {
	f.wantNoRow(f.key("unknown"))
	_, err := f.missingTableStore().Get(f.ctx, executor(f.pool), f.key("unknown"))
	f.wantError("Get without a table", err, store.ErrSchema)

	for name, response := range responses() {
		key := f.key(name + " é")
		tx := f.hold(key)
		tx.commit(key, response)
		f.wantRow(name, f.rowOf(f.mustGet(key)), completeRow(key, tx.claimedAt, response))
	}

	sparse := seed{key: f.key("sparse"), claimedAt: now()}
	f.insert(sparse)
	got := f.mustGet(sparse.key)
	f.wantTime("ClaimedAt", got.ClaimedAt, sparse.claimedAt)
	if want := (&store.Record{Digest: digestOf(sparse.key), ClaimedAt: got.ClaimedAt}); !reflect.DeepEqual(got, want) {
		f.Errorf("row with NULL columns: got %+v, want %+v", got, want)
	}

	// A transaction sees its own claim.
	claimed := f.key("claimed")
	got, err = f.store.Get(f.ctx, executor(f.hold(claimed).Conn()), claimed)
	f.noError("Get", err)
	if got == nil {
		f.Error("Get in the claiming transaction: got nil, want a row")
	}
}

func (f *fixture) rowOf(record *store.Record) store.Row {
	f.Helper()
	row := store.Row{
		Digest:    record.Digest,
		Response:  store.Response{Body: record.Body},
		ClaimedAt: record.ClaimedAt,
		Complete:  record.CompletedAt != nil,
	}
	if record.Status != nil {
		row.Response.Status = int(*record.Status)
	}
	if record.Header != nil {
		f.noError("decode the header", json.Unmarshal(record.Header, &row.Response.Header))
	}
	return row
}

func testDelete(f *fixture) {
	key := f.key("é")
	otherSource := store.Key{Source: "other", EventID: key.EventID}
	f.deliver(key)
	f.deliver(otherSource)
	f.deliver(f.key("É"))

	f.noError("Delete", f.store.Delete(f.ctx, f.txRunner(f.pool), key))
	f.wantNoRow(key)
	f.mustGet(otherSource)
	f.mustGet(f.key("É"))
	f.wantError("second Delete", f.store.Delete(f.ctx, f.txRunner(f.pool), key), store.ErrKeyNotFound)
	f.wantError("Delete without a table", f.missingTableStore().Delete(f.ctx, f.txRunner(f.pool), key), store.ErrSchema)
	f.deliver(key)
}

func testDeleteJoined(f *fixture) {
	f.deliver(f.key("other"))
	for _, claimedInProcess := range []bool{false, true} { // The hint must not change the result for a committed key.
		params := store.DeleteParams{Key: f.key("event"), ClaimedInProcess: claimedInProcess}
		f.deliver(params.Key)

		tx := f.beginTx(f.pool, sql.LevelDefault)
		f.noError("DeleteJoined", f.store.DeleteJoined(f.ctx, executor(tx), params))
		f.noError("roll back", tx.Rollback())
		f.wantEventIDs("event", "other")

		tx = f.beginTx(f.pool, sql.LevelDefault)
		f.noError("DeleteJoined", f.store.DeleteJoined(f.ctx, executor(tx), params))
		f.wantError("second DeleteJoined", f.store.DeleteJoined(f.ctx, executor(tx), params), store.ErrKeyNotFound)
		f.noError("commit", tx.Commit())
		f.wantEventIDs("other")

		tx = f.beginTx(f.pool, sql.LevelDefault)
		f.wantError("DeleteJoined without a table", f.missingTableStore().DeleteJoined(f.ctx, executor(tx), params), store.ErrSchema)
		f.noError("roll back", tx.Rollback())
	}
}

// testDeleteUncommittedClaim checks that a deletion does not wait for a delivery, and then delete the key that it has
// just committed.
func testDeleteUncommittedClaim(f *fixture) {
	key := f.key("event")
	holder := f.hold(key)
	conn := f.shortWaitConn()
	deleteJoined := func(params store.DeleteParams) error {
		tx := f.beginTx(conn, sql.LevelDefault)
		err := f.store.DeleteJoined(f.ctx, executor(tx), params)
		f.noError("commit", tx.Commit())
		return err
	}

	f.wantError("Delete", f.store.Delete(f.ctx, f.txRunner(conn), key), store.ErrKeyNotFound)
	err := deleteJoined(store.DeleteParams{Key: key, ClaimedInProcess: true})
	f.wantError("DeleteJoined with the hint", err, store.ErrKeyNotFound)
	err = deleteJoined(store.DeleteParams{Key: key})
	if f.store.HasRowLocks() {
		f.wantError("DeleteJoined without the hint", err, store.ErrKeyNotFound)
	} else { // The store cannot tell which key the writer holds, so it waits for it.
		f.wantLockTimeout("DeleteJoined without the hint", err)
	}

	holder.commit(key, responseOf(key))
	f.mustGet(key)
}

func testCheckSchema(f *fixture) {
	f.noError("CheckSchema", f.store.CheckSchema(f.ctx, executor(f.pool)))

	//nolint:unqueryvet // The copy must have all columns.
	f.exec(f.pool, "CREATE TABLE without_primary_key AS SELECT * FROM idempotency_keys")
	f.exec(f.pool, "CREATE UNIQUE INDEX one_key_per_event ON idempotency_keys (event_id)")
	for _, table := range []string{"missing", "effects", "without_primary_key", store.DefaultTable} {
		unusable := f.config.NewStore(store.Table{Name: table})
		f.wantError("CheckSchema of "+table, unusable.CheckSchema(f.ctx, executor(f.pool)), store.ErrSchema)
		sweep := unusable.NewSweep(store.RetentionPolicy{}, f.txRunner(f.pool))
		f.wantError("Sweep.Prepare of "+table, sweep.Prepare(f.ctx), store.ErrSchema)
	}
}

// testConfigureModel checks that GORM can read the migrated table with the model, and create a usable one from it.
func testConfigureModel(f *fixture) {
	statement := &gorm.Statement{DB: f.db}
	f.noError("parse the model", statement.Parse(&idempotency.IdempotencyKey{}))
	f.store.ConfigureModel(f.db, statement.Schema)

	deliverAndRead := func(key store.Key) {
		f.Helper()
		want := f.deliver(key)
		var got idempotency.IdempotencyKey
		everyField := f.db.Session(&gorm.Session{Context: f.ctx, QueryFields: true})
		f.noError("read the model", everyField.Take(&got, "event_id = ?", key.EventID).Error)
		f.wantBytes("PayloadDigest", got.PayloadDigest, want.Digest)
		f.wantBytes("ResponseRaw", got.ResponseRaw, want.Response.Body)
		f.wantTime("ClaimedAt", got.ClaimedAt, want.ClaimedAt)
	}
	deliverAndRead(f.key("migrated"))

	f.exec(f.pool, "DROP TABLE idempotency_keys")
	f.noError("AutoMigrate", f.db.WithContext(f.ctx).AutoMigrate(&idempotency.IdempotencyKey{}))
	f.noError("CheckSchema after AutoMigrate", f.store.CheckSchema(f.ctx, executor(f.pool)))
	deliverAndRead(f.key("event"))
	deliverAndRead(f.key("EVENT"))
}

func testIsMissingObject(f *fixture) {
	for query, want := range map[string]bool{
		"SELECT name FROM missing":                 true,
		"SELECT missing FROM effects":              true,
		"INSERT INTO effects (missing) VALUES (1)": true,
		"SELECT name FROM effects":                 false,
		"SELECT name FROM effects WHERE":           false,
	} {
		wantEqual(f, query, f.store.IsMissingObject(f.tryExec(f.pool, query)), want)
	}
	wantEqual(f, "the application's error", f.store.IsMissingObject(errTest), false)

	_, err := f.missingTableStore().Get(f.ctx, executor(f.pool), f.key("event"))
	wantEqual(f, "the error of Get", f.store.IsMissingObject(err), true)
}
