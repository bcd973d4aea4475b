package storetest

import (
	"bytes"
	"context"
	"crypto/sha256"
	"database/sql"
	"database/sql/driver"
	"errors"
	"reflect"
	"slices"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

const (
	// hangTimeout ends a test in which a store waits for a lock that the test itself holds.
	hangTimeout = time.Minute

	day = 24 * time.Hour

	// defaultRetention is the retention of the keys that a test claims.
	defaultRetention = 3 * day
)

// fixture is a test, with its database and the store under test. The database also has a table "effects", which stands
// for the application's tables.
type fixture struct {
	*testing.T

	config Config
	ctx    context.Context
	db     *gorm.DB
	pool   *sql.DB
	store  store.Store

	// source is the source of the test's keys.
	source string

	// mode is how newCall runs its transactions.
	mode mode
}

func newFixture(t *testing.T, config Config) *fixture {
	t.Helper()
	db, err := gorm.Open(config.NewDatabase(t), &gorm.Config{Logger: logger.Discard})
	if err != nil {
		t.Fatalf("open the database: %v", err)
	}
	pool, err := db.DB()
	if err != nil {
		t.Fatalf("get the pool: %v", err)
	}
	t.Cleanup(func() { _ = pool.Close() })
	pool.SetMaxIdleConns(8) // Connecting takes longer than most tests.

	// The context outlives t.Context, so that cleanup functions can still end transactions in order.
	ctx, cancel := context.WithTimeout(context.Background(), hangTimeout)
	t.Cleanup(cancel)

	f := &fixture{
		T:      t,
		config: config,
		ctx:    ctx,
		db:     db,
		pool:   pool,
		store:  config.NewStore(store.Table{Name: store.DefaultTable}),
		source: "source",
		mode:   standalone,
	}
	f.exec(pool, "CREATE TABLE effects (name VARCHAR(100) PRIMARY KEY)")
	return f
}

// missingTableStore returns a store whose table does not exist.
func (f *fixture) missingTableStore() store.Store {
	return f.config.NewStore(store.Table{Name: "missing"})
}

// key returns a key of the test's source.
func (f *fixture) key(eventID string) store.Key { return store.Key{Source: f.source, EventID: eventID} }

// digestOf returns the digest with which the suite claims a key. It differs for each key.
func digestOf(key store.Key) []byte {
	sum := sha256.Sum256([]byte(key.String()))
	return sum[:]
}

// responseOf returns the response that the suite stores for a key. It differs for each key.
func responseOf(key store.Key) store.Response {
	return store.Response{Status: 201, Body: []byte(key.String())}
}

// reserveConn returns a connection that is closed, instead of reused, when the test ends. Its session may be changed.
func (f *fixture) reserveConn() *sql.Conn {
	f.Helper()
	conn, err := f.pool.Conn(f.ctx)
	f.noError("reserve a connection", err)
	f.Cleanup(func() {
		_ = conn.Raw(func(any) error { return driver.ErrBadConn })
	})
	return conn
}

// shortWaitConn returns a connection whose lock waits time out quickly.
func (f *fixture) shortWaitConn() *sql.Conn {
	f.Helper()
	conn := f.reserveConn()
	f.exec(conn, f.config.Statements.ShortLockWait)
	return conn
}

// rivalConn returns the connection for a second writer. Without row locks it has to wait for the first one, so its wait
// is short. With row locks it keeps the default, so that a needless wait is not mistaken for the expected result.
func (f *fixture) rivalConn() txBeginner {
	f.Helper()
	if f.store.HasRowLocks() {
		return f.pool
	}
	return f.shortWaitConn()
}

// beginTx begins a transaction of the application. It is rolled back when the test ends.
func (f *fixture) beginTx(conn txBeginner, isolation sql.IsolationLevel) *sql.Tx {
	f.Helper()
	tx, err := conn.BeginTx(f.ctx, &sql.TxOptions{Isolation: isolation})
	f.noError("begin a transaction", err)
	f.Cleanup(func() { _ = tx.Rollback() })
	return tx
}

// txBeginner is a *sql.DB or a *sql.Conn.
type txBeginner interface {
	gorm.ConnPool
	gorm.TxBeginner
}

func executor(conn gorm.ConnPool) store.Executor {
	return store.Executor{Conn: conn, Logger: logger.Discard}
}

// txRunner returns a runner whose transactions are those of Store.RunInTx on conn.
func (f *fixture) txRunner(conn gorm.ConnPool) store.TxRunner {
	return func(ctx context.Context, access store.Access, fn store.TxFunc) error {
		return f.store.RunInTx(ctx, conn, access, func(tx gorm.ConnPool) error { return fn(ctx, executor(tx)) })
	}
}

// session returns a handle whose statements run on conn. GORM translates the placeholder "?" for each database.
func (f *fixture) session(conn gorm.ConnPool) *gorm.DB {
	db := f.db.WithContext(f.ctx)
	db.Statement.ConnPool = conn
	return db
}

func (f *fixture) tryExec(conn gorm.ConnPool, query string, args ...any) error {
	return f.session(conn).Exec(query, args...).Error
}

func (f *fixture) exec(conn gorm.ConnPool, query string, args ...any) {
	f.Helper()
	f.noError(query, f.tryExec(conn, query, args...))
}

// queryValue returns the first value of a query's result.
func queryValue[T any](f *fixture, conn gorm.ConnPool, query string) T {
	f.Helper()
	var value T
	f.noError(query, conn.QueryRowContext(f.ctx, query).Scan(&value))
	return value
}

const (
	insertEffect = "INSERT INTO effects (name) VALUES (?)"
	countEffects = "SELECT COUNT(*) FROM effects"
)

// seed is a row that a test inserts with plain SQL, to choose its times. Zero times are NULL.
type seed struct {
	key         store.Key
	claimedAt   time.Time
	completedAt time.Time
	expiresAt   time.Time
}

// now returns the current time with a precision that every database keeps.
func now() time.Time { return time.Now().UTC().Truncate(time.Second) }

// agedKey returns a complete row that was claimed some time ago.
func agedKey(key store.Key, age, retention time.Duration) seed {
	claimedAt := now().Add(-age)
	return seed{key: key, claimedAt: claimedAt, completedAt: claimedAt, expiresAt: claimedAt.Add(retention)}
}

// keyWithoutExpiry returns a complete row that was claimed some time ago, and has no expiry time.
func keyWithoutExpiry(key store.Key, age time.Duration) seed {
	row := agedKey(key, age, 0)
	row.expiresAt = time.Time{}
	return row
}

// incompleteKey returns a row such as code other than the library may write.
func incompleteKey(key store.Key) seed {
	row := agedKey(key, time.Hour, defaultRetention)
	row.completedAt = time.Time{}
	return row
}

func (f *fixture) insert(rows ...seed) {
	f.Helper()
	const query = "INSERT INTO idempotency_keys (source, event_id, payload_digest, claimed_at, completed_at, expires_at) " +
		"VALUES (?, ?, ?, ?, ?, ?)"
	for _, row := range rows {
		f.exec(f.pool, query, row.key.Source, row.key.EventID, digestOf(row.key),
			f.timeValue(row.claimedAt), f.timeValue(row.completedAt), f.timeValue(row.expiresAt))
	}
}

func (f *fixture) timeValue(at time.Time) any {
	if at.IsZero() {
		return nil
	}
	return f.config.TimeValue(at)
}

// get returns the committed row of a key, or nil.
func (f *fixture) get(key store.Key) *store.Record {
	f.Helper()
	record, err := f.store.Get(f.ctx, executor(f.pool), key)
	f.noError("Get", err)
	return record
}

// mustGet returns the committed row of a key, which must exist.
func (f *fixture) mustGet(key store.Key) *store.Record {
	f.Helper()
	record := f.get(key)
	if record == nil {
		f.Fatalf("%v: got no row, want one", key)
	}
	return record
}

func (f *fixture) wantNoRow(key store.Key) {
	f.Helper()
	if record := f.get(key); record != nil {
		f.Errorf("%v: got the row %+v, want none", key, record)
	}
}

// wantEventIDs checks the event IDs of all committed keys, in any order.
func (f *fixture) wantEventIDs(want ...string) {
	f.Helper()
	f.wantColumn("idempotency_keys", "event_id", want)
}

// wantEffects checks the committed rows of the table "effects", in any order.
func (f *fixture) wantEffects(want ...string) {
	f.Helper()
	f.wantColumn("effects", "name", want)
}

func (f *fixture) wantColumn(table, column string, want []string) {
	f.Helper()
	var got []string
	f.noError("read "+table, f.session(f.pool).Table(table).Pluck(column, &got).Error)
	slices.Sort(got)
	wantSlice(f, "rows of "+table, got, slices.Sorted(slices.Values(want)))
}

func (f *fixture) noError(what string, err error) {
	f.Helper()
	if err != nil {
		f.Fatalf("%s: got error %v, want none", what, err)
	}
}

func (f *fixture) wantError(what string, err, want error) {
	f.Helper()
	if !errors.Is(err, want) {
		f.Errorf("%s: got error %v, want %v", what, err, want)
	}
}

func (f *fixture) wantLockTimeout(what string, err error) {
	f.Helper()
	if !f.store.IsLockTimeout(err) {
		f.Errorf("%s: got error %v, want a lock timeout", what, err)
	}
}

// wantCertainFailure checks that err reports a failure that had no effect.
func (f *fixture) wantCertainFailure(what string, err error) {
	f.Helper()
	if err == nil || errors.Is(err, store.ErrOutcomeUnknown) {
		f.Fatalf("%s: got error %v, want one that does not wrap ErrOutcomeUnknown", what, err)
	}
}

func wantEqual[T comparable](f *fixture, what string, got, want T) {
	f.Helper()
	if got != want {
		f.Errorf("%s: got %+v, want %+v", what, got, want)
	}
}

func wantSlice[T comparable](f *fixture, what string, got, want []T) {
	f.Helper()
	if !slices.Equal(got, want) {
		f.Errorf("%s: got %+v, want %+v", what, got, want)
	}
}

func (f *fixture) wantTime(what string, got, want time.Time) {
	f.Helper()
	if !got.Equal(want) {
		f.Errorf("%s: got %v, want %v", what, got, want)
	}
}

// wantBytes distinguishes nil from empty, as a replay does.
func (f *fixture) wantBytes(what string, got, want []byte) {
	f.Helper()
	sameNilness := (got == nil) == (want == nil)
	if !bytes.Equal(got, want) || !sameNilness {
		f.Errorf("%s: got %.60q (%d bytes, nil: %t), want %.60q (%d bytes, nil: %t)",
			what, got, len(got), got == nil, want, len(want), want == nil)
	}
}

func (f *fixture) wantRow(what string, got, want store.Row) {
	f.Helper()
	f.wantBytes(what+": Digest", got.Digest, want.Digest)
	f.wantTime(what+": ClaimedAt", got.ClaimedAt, want.ClaimedAt)
	wantEqual(f, what+": Complete", got.Complete, want.Complete)
	wantEqual(f, what+": Status", got.Response.Status, want.Response.Status)
	f.wantBytes(what+": Body", got.Response.Body, want.Response.Body)
	if !reflect.DeepEqual(got.Response.Header, want.Response.Header) {
		f.Errorf("%s: Header: got %#v, want %#v", what, got.Response.Header, want.Response.Header)
	}
}

func (f *fixture) wantStored(what string, got store.KeyState, want store.Row) {
	f.Helper()
	if got.Status != store.Stored {
		f.Errorf("%s: got %v, want %v", what, got.Status, store.Stored)
		return
	}
	f.wantRow(what, got.Row, want)
}
