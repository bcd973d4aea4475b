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

// never is longer than any wait here lasts: whoever is still waiting then waits for ever.
const never = time.Minute

// order is the effect that the tests' handlers have. Nothing but the library keeps it from happening twice.
type order struct {
	ID    uint `gorm:"primaryKey"`
	Event string
}

// setup is what a test may want different from the defaults.
type setup struct {
	dsn    string         // a database of the test's own by default
	driver gorm.Dialector // the test database's driver on dsn by default
	config idempotency.Config
	gorm   gorm.Config
	conns  int // the pool's size; 0: no limit
}

// open gives a handle on a database of the test's own, with the plugin and the table of orders.
func open(t testing.TB, s setup) *gorm.DB {
	t.Helper()
	if s.driver == nil {
		if s.dsn == "" {
			s.dsn = testdb.Of(t).DSN(t)
		}
		s.driver = testdb.Of(t).Dialector(s.dsn)
	}
	if s.gorm.Logger == nil {
		s.gorm.Logger = logger.Discard
	}
	db, err := gorm.Open(s.driver, &s.gorm)
	requireError(t, err, nil)
	pool, err := db.DB()
	requireError(t, err, nil)
	t.Cleanup(func() { _ = pool.Close() })
	pool.SetMaxOpenConns(s.conns)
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

// dialector is pgx on a DSN. With IDEMPOTENCY_TEST_PIPELINE=on it pipelines, and everything must be as without it.
func dialector(dsn string) gorm.Dialector {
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

// openAs is open for a role, on a pool of one connection.
func openAs(t testing.TB, role string, s setup) *gorm.DB {
	t.Helper()
	s.conns = 1
	db := open(t, s)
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

// effects counts the orders of an event that are committed.
func effects(t testing.TB, db *gorm.DB, event string) int64 {
	t.Helper()
	var count int64
	if err := db.Session(&gorm.Session{NewDB: true, Context: context.Background()}).
		Model(&order{}).Where("event = ?", event).Count(&count).Error; err != nil {
		t.Fatal(err)
	}
	return count
}

func requireEffects(t testing.TB, db *gorm.DB, event string, want int64) {
	t.Helper()
	if got := effects(t, db, event); got != want {
		t.Errorf("the effect of %s happened %d times, want %d", event, got, want)
	}
}

// requireNoKey fails unless the key is free.
func requireNoKey(t testing.TB, db *gorm.DB, source, id string) {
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

// requireIdle fails unless all connections of the pool come back. database/sql gives back the connection of a cancelled
// transaction in a goroutine of its own, so this waits, with a limit.
func requireIdle(t testing.TB, db *gorm.DB) {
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

// placeOrderWithoutAnswer is what a caller writes outside of any handler.
func placeOrderWithoutAnswer(tx *gorm.DB, event string) error {
	return tx.Create(&order{Event: event}).Error
}

// delivery is a call under way in a goroutine of its own.
type delivery struct {
	done   chan struct{}
	result *idempotency.Result
	err    error
}

func start(db *gorm.DB, source, id string, body []byte, fc func(*gorm.DB) error, opts ...idempotency.Option) *delivery {
	d := &delivery{done: make(chan struct{})}
	go func() {
		defer close(d.done)
		d.result, d.err = idempotency.Do(db, source, id, body, fc, opts...)
	}()
	return d
}

// deliver starts a delivery of an event of the source "s", whose handler places an order.
func deliver(db *gorm.DB, id string, opts ...idempotency.Option) *delivery {
	return start(db, "s", id, nil, placeOrder(id), opts...)
}

// end waits for the call to return.
func (d *delivery) end(t testing.TB) (*idempotency.Result, error) {
	t.Helper()
	requireClosed(t, d.done, "the delivery ends")
	return d.result, d.err
}

// holder is a delivery whose handler runs until it is told to finish.
type holder struct {
	*delivery

	finish chan error // what the handler returns
}

// hold starts a delivery that claims the key, and returns once it has.
func hold(t testing.TB, db *gorm.DB, source, id string, body []byte) *holder {
	t.Helper()
	running, finish := make(chan struct{}), make(chan error, 1)
	h := &holder{finish: finish, delivery: start(db, source, id, body, func(tx *gorm.DB) error {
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
	t.Cleanup(func() { h.end(errors.New("the test is over")) })
	return h
}

// end lets the handler return err, and waits for the call to return.
func (h *holder) end(err error) {
	select {
	case h.finish <- err:
	default: // told already
	}
	<-h.done
}

func requireClosed(t testing.TB, done <-chan struct{}, what string) {
	t.Helper()
	select {
	case <-done:
	case <-time.After(never):
		t.Fatalf("did not happen: %s", what)
	}
}

// execute delivers an event that must take effect.
func execute(t testing.TB, db *gorm.DB, id string) *idempotency.Result {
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
	result, err := idempotency.Do(db, "s", id, nil, unwanted(t))
	if err != nil {
		t.Fatalf("redelivery of %s: %v", id, err)
	}
	if !result.Replayed {
		t.Fatalf("the redelivery of %s was no replay", id)
	}
	return result
}

// unwanted is a handler that must not run.
func unwanted(t testing.TB) func(*gorm.DB) error {
	return func(*gorm.DB) error {
		t.Error("the handler ran")
		return nil
	}
}

// state is an error's SQLSTATE.
func state(err error) string {
	var coded interface{ SQLState() string }
	if errors.As(err, &coded) {
		return coded.SQLState()
	}
	return ""
}

func requireState(t testing.TB, err error, want string) {
	t.Helper()
	if got := state(err); got != want {
		t.Fatalf("error %v has SQLSTATE %q, want %q", err, got, want)
	}
}

// requireErrorIs is requireError for goroutines, which must not end the test.
func requireErrorIs(t testing.TB, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Errorf("error %v, want %v", err, want)
	}
}

// requireNoVerdict fails unless err is one of the database's or the driver's, and none that says what became of the
// key.
func requireNoVerdict(t testing.TB, err error) {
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

// kill ends the backend of a connection, and returns when it is gone.
func kill(t testing.TB, admin *gorm.DB, pid uint32) {
	t.Helper()
	if testdb.Of(t).Has(testdb.MySQL) {
		mustExec(t, admin, fmt.Sprint("KILL ", pid))
		eventually(t, "the session is gone", func() bool {
			return read[int](t, admin, "SELECT count(*) FROM information_schema.processlist WHERE id = ?", pid) == 0
		})
		return
	}
	if !read[bool](t, admin, "SELECT pg_terminate_backend(?)", pid) {
		t.Errorf("backend %d does not end", pid)
	}
	eventually(t, "the backend is gone", func() bool {
		return !read[bool](t, admin, "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE pid = ?)", pid)
	})
}
