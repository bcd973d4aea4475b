package tests

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"testing"
	"time"

	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

// longTimeout is longer than any wait here lasts: whoever is still waiting then waits for ever.
const longTimeout = time.Minute

// order is the effect that the tests' handlers have. Nothing but the library keeps it from happening twice.
type order struct {
	ID    uint `gorm:"primaryKey"`
	Event string
}

// dbOptions is what a test may want different from the defaults.
type dbOptions struct {
	dsn       string         // a database of the test's own by default
	dialector gorm.Dialector // the test database's driver on dsn by default
	config    idempotency.Config
	gorm      gorm.Config
	maxConns  int // the pool's size; 0: no limit
}

// openDB gives a handle on a database of the test's own, with the plugin and the table of orders.
func openDB(t testing.TB, s dbOptions) *gorm.DB {
	t.Helper()
	if s.dialector == nil {
		if s.dsn == "" {
			s.dsn = testdb.Of(t).DSN(t)
		}
		s.dialector = testdb.Of(t).Dialector(s.dsn)
	}
	if s.gorm.Logger == nil {
		s.gorm.Logger = logger.Discard
	}
	db, err := gorm.Open(s.dialector, &s.gorm)
	requireError(t, err, nil)
	pool, err := db.DB()
	requireError(t, err, nil)
	t.Cleanup(func() { _ = pool.Close() })
	pool.SetMaxOpenConns(s.maxConns)
	requireError(t, db.Use(idempotency.New(s.config)), nil)
	requireError(t, db.Exec(`CREATE TABLE IF NOT EXISTS orders (id `+testdb.Of(t).SerialKey+`, event text NOT NULL)`).Error, nil)
	return db
}

// unpipelinedDialector is for tests that intervene between the completion and COMMIT, which pipelining sends together.
func unpipelinedDialector(t testing.TB, dsn string) gorm.Dialector {
	if testdb.Of(t).Has(testdb.PostgreSQL) {
		return postgres.Open(dsn)
	}
	return testdb.Of(t).Dialector(dsn)
}

// pgxDialector is pgx on a DSN. With IDEMPOTENCY_TEST_PIPELINE=on it pipelines, and everything must be as without it.
func pgxDialector(dsn string) gorm.Dialector {
	if os.Getenv("IDEMPOTENCY_TEST_PIPELINE") != "on" {
		return postgres.Open(dsn)
	}
	return pipeline.Open(dsn)
}

// newRole makes a role without rights, for the time of the test.
func newRole(t testing.TB, db *gorm.DB) string {
	t.Helper()
	role := fmt.Sprintf("role_%d", rand.Uint64()) // roles are the server's: other databases' tests make some too
	mustExec(t, db, "CREATE ROLE "+role)
	t.Cleanup(func() { mustExec(t, db.WithContext(context.Background()), "DROP OWNED BY "+role+"; DROP ROLE "+role) })
	return role
}

// openAsRole is open for a role, on a pool of one connection.
func openAsRole(t testing.TB, role string, s dbOptions) *gorm.DB {
	t.Helper()
	s.maxConns = 1
	db := openDB(t, s)
	mustExec(t, db, "SET ROLE "+role)
	return db
}

// placeOrder is a handler that writes one order and answers 201 with it.
func placeOrder(event string) func(*gorm.DB) error {
	return func(tx *gorm.DB) error {
		if err := tx.Create(&order{Event: event}).Error; err != nil {
			return err
		}
		return idempotency.Respond(tx, 201, map[string]string{"order": event})
	}
}

// countOrders counts the orders of an event that are committed.
func countOrders(t testing.TB, db *gorm.DB, event string) int64 {
	t.Helper()
	var count int64
	if err := db.Session(&gorm.Session{NewDB: true, Context: context.Background()}).
		Model(&order{}).Where("event = ?", event).Count(&count).Error; err != nil {
		t.Fatal(err)
	}
	return count
}

func assertOrderCount(t testing.TB, db *gorm.DB, event string, want int64) {
	t.Helper()
	if got := countOrders(t, db, event); got != want {
		t.Errorf("the effect of %s happened %d times, want %d", event, got, want)
	}
}

// assertNoKey fails unless the key is free.
func assertNoKey(t testing.TB, db *gorm.DB, source, id string) {
	t.Helper()
	if key, err := idempotency.Lookup(context.Background(), db, source, id); !errors.Is(err, idempotency.ErrKeyNotFound) {
		t.Errorf("key %s %s: got %+v, %v; want ErrKeyNotFound", source, id, key, err)
	}
}

// requireError fails unless err is want.
func requireError(t testing.TB, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Fatalf("error %v, want %v", err, want)
	}
}

// requirePoolIdle fails unless all connections of the pool come back. database/sql gives back the connection of a cancelled
// transaction in a goroutine of its own, so this waits, with a limit.
func requirePoolIdle(t testing.TB, db *gorm.DB) {
	t.Helper()
	pool, err := db.DB()
	requireError(t, err, nil)
	eventually(t, "the pool's connections come back", func() bool { return pool.Stats().InUse == 0 })
}

// eventually polls until ok, and fails the test if that takes longer than anything here should.
func eventually(t testing.TB, what string, ok func() bool) {
	t.Helper()
	for deadline := time.Now().Add(20 * time.Second); time.Now().Before(deadline); time.Sleep(2 * time.Millisecond) {
		if ok() {
			return
		}
	}
	t.Fatalf("did not happen: %s", what)
}

// insertOrder is what a caller writes outside of any handler.
func insertOrder(tx *gorm.DB, event string) error {
	return tx.Create(&order{Event: event}).Error
}

// asyncCall is a call under way in a goroutine of its own.
type asyncCall struct {
	done   chan struct{}
	result *idempotency.Result
	err    error
}

func startCall(db *gorm.DB, source, id string, body []byte, fc func(*gorm.DB) error, opts ...idempotency.Option) *asyncCall {
	d := &asyncCall{done: make(chan struct{})}
	go func() {
		defer close(d.done)
		d.result, d.err = idempotency.Do(db, source, id, body, fc, opts...)
	}()
	return d
}

// startOrderCall starts a delivery of an event of the source "s", whose handler places an order.
func startOrderCall(db *gorm.DB, id string, opts ...idempotency.Option) *asyncCall {
	return startCall(db, "s", id, nil, placeOrder(id), opts...)
}

// wait waits for the call to return.
func (d *asyncCall) wait(t testing.TB) (*idempotency.Result, error) {
	t.Helper()
	requireClosed(t, d.done, "the delivery ends")
	return d.result, d.err
}

// keyHolder is a delivery whose handler runs until it is told to finish.
type keyHolder struct {
	*asyncCall

	handlerErr chan error // what the handler returns
}

// holdKey starts a delivery that claims the key, and returns once it has.
func holdKey(t testing.TB, db *gorm.DB, source, id string, body []byte) *keyHolder {
	t.Helper()
	running, finish := make(chan struct{}), make(chan error, 1)
	h := &keyHolder{handlerErr: finish, asyncCall: startCall(db, source, id, body, func(tx *gorm.DB) error {
		close(running)
		if err := <-finish; err != nil {
			return err
		}
		return placeOrder(id)(tx)
	})}
	select {
	case <-running:
	case <-h.done:
		t.Fatalf("the holder's call returned early: %v, %v", h.result, h.err)
	}
	t.Cleanup(func() { h.release(errors.New("the test is over")) })
	return h
}

// release lets the handler return err, and waits for the call to return.
func (h *keyHolder) release(err error) {
	select {
	case h.handlerErr <- err:
	default: // told already
	}
	<-h.done
}

func requireClosed(t testing.TB, done <-chan struct{}, what string) {
	t.Helper()
	select {
	case <-done:
	case <-time.After(longTimeout):
		t.Fatalf("did not happen: %s", what)
	}
}

// requireProcessed delivers an event that must take effect.
func requireProcessed(t testing.TB, db *gorm.DB, id string) *idempotency.Result {
	t.Helper()
	result, err := idempotency.Do(db, "s", id, nil, placeOrder(id))
	if err != nil {
		t.Fatalf("delivery of %s: %v", id, err)
	}
	if result.Replayed {
		t.Fatalf("the delivery of %s was a replay", id)
	}
	return result
}

// requireReplay delivers an event that took effect earlier.
func requireReplay(t testing.TB, db *gorm.DB, id string) *idempotency.Result {
	t.Helper()
	result, err := idempotency.Do(db, "s", id, nil, mustNotRun(t))
	if err != nil {
		t.Fatalf("redelivery of %s: %v", id, err)
	}
	if !result.Replayed {
		t.Fatalf("the redelivery of %s was no replay", id)
	}
	return result
}

// mustNotRun is a handler that must not run.
func mustNotRun(t testing.TB) func(*gorm.DB) error {
	return func(*gorm.DB) error {
		t.Error("the handler ran")
		return nil
	}
}

// sqlState is an error's SQLSTATE.
func sqlState(err error) string {
	var coded interface{ SQLState() string }
	if errors.As(err, &coded) {
		return coded.SQLState()
	}
	return ""
}

func requireSQLState(t testing.TB, err error, want string) {
	t.Helper()
	if got := sqlState(err); got != want {
		t.Fatalf("error %v has SQLSTATE %q, want %q", err, got, want)
	}
}

// assertError is requireError for goroutines, which must not end the test.
func assertError(t testing.TB, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Errorf("error %v, want %v", err, want)
	}
}

// requireUnclassifiedError fails unless err is one of the database's or the driver's, and none that says what became of the
// key.
func requireUnclassifiedError(t testing.TB, err error) {
	t.Helper()
	if err == nil {
		t.Fatal("no error")
	}
	for _, verdict := range []error{idempotency.ErrInFlight, idempotency.ErrDigestMismatch, idempotency.ErrOutcomeUnknown} {
		if errors.Is(err, verdict) {
			t.Fatalf("error %v is %q, which nobody knows", err, verdict)
		}
	}
}

// killSession ends the backend of a connection, and returns when it is gone.
func killSession(t testing.TB, admin *gorm.DB, pid uint32) {
	t.Helper()
	if testdb.Of(t).Has(testdb.MySQL) {
		mustExec(t, admin, fmt.Sprint("KILL ", pid))
		eventually(t, "the session is gone", func() bool {
			return queryValue[int](t, admin, "SELECT count(*) FROM information_schema.processlist WHERE id = ?", pid) == 0
		})
		return
	}
	if !queryValue[bool](t, admin, "SELECT pg_terminate_backend(?)", pid) {
		t.Errorf("backend %d does not end", pid)
	}
	eventually(t, "the backend is gone", func() bool {
		return !queryValue[bool](t, admin, "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE pid = ?)", pid)
	})
}
