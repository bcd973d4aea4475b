package transactions

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"reflect"
	"runtime"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"
	"gorm.io/gorm/schema"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// These tests cover existing code that a handler calls. The module tests/compat checks for each driver that such code
// writes the same rows as it does outside a handler.

// Whichever handle a handler uses, its statements run in the handler's transaction and are rolled back with it.
func TestEveryHandleJoinsHandlerTx(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		prepared := &gorm.Session{PrepareStmt: true}
		for kind, deliver := range map[string]func(func(*gorm.DB) error) error{
			"standalone": func(handler func(*gorm.DB) error) error {
				_, err := idempotency.Do(db, "s", "e", nil, handler)
				return err
			},
			"of a prepared handle": func(handler func(*gorm.DB) error) error {
				_, err := idempotency.Do(db.Session(prepared), "s", "e", nil, handler)
				return err
			},
			"joined to a prepared session": func(handler func(*gorm.DB) error) error {
				return db.Transaction(func(tx *gorm.DB) error {
					_, err := idempotency.Do(tx.Session(prepared), "s", "e", nil, handler)
					return err
				})
			},
			"inside another handler": func(handler func(*gorm.DB) error) error {
				_, err := idempotency.Do(db, "s", "outer", nil, func(tx *gorm.DB) error {
					_, err := idempotency.Do(tx, "s", "e", nil, handler)
					return err
				})
				return err
			},
		} {
			err := deliver(func(tx *gorm.DB) error {
				pid := fixture.SessionID(t, tx)
				for name, handle := range map[string]*gorm.DB{
					"the handler's own":             tx,
					"its prepared session":          tx.Session(prepared),
					"its session, another context":  tx.Session(&gorm.Session{NewDB: true, Context: context.Background()}),
					"the application's, no context": db,
					"the application's":             db.WithContext(tx.Statement.Context),
					"the application's, prepared": db.Session(&gorm.Session{
						PrepareStmt: true,
						Context:     tx.Statement.Context,
					}),
				} {
					if got := fixture.SessionID(t, handle); got != pid {
						t.Errorf("%s, %s: got session %d, want %d", kind, name, got, pid)
					}
					found, err := idempotency.Tx(handle) // Tx serves libraries that do not use GORM.
					fixture.RequireNoError(t, err)
					_, err = found.ExecContext(t.Context(), "INSERT INTO orders (event) VALUES ('e')")
					fixture.RequireNoError(t, errors.Join(err, fixture.WriteOrder(handle), handle.Transaction(fixture.WriteOrder)))
				}
				fixture.AssertOrderCount(t, tx, "e", 6*3)
				return fixture.ErrRollback
			})
			fixture.RequireError(t, err, fixture.ErrRollback)
			fixture.AssertOrderCount(t, db, "e", 0)
		}
		fixture.RequirePoolIdle(t, db)
	}, testdb.GoroutineFallback)
}

// The handler's tx inherits the same conditions and settings as the tx of GORM's Transaction, so a tenant's handle
// stays scoped to that tenant. The library's own statements inherit none of them.
func TestHandlerTxInheritsSessionState(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.MustExec(t, db, "INSERT INTO orders (id, event) VALUES (1001, 'ours'), (1002, 'theirs')")
		ours := db.Where("event = ?", "ours")
		for name, handle := range map[string]*gorm.DB{
			"nothing":             db,
			"Where":               ours,
			"Where, again":        ours,
			"Where, in a session": db.Where("event = ?", "ours").Session(&gorm.Session{}),
			"Where, dropped":      db.Where("event = ?", "ours").Session(&gorm.Session{NewDB: true}),
			"Scopes":              db.Scopes(func(db *gorm.DB) *gorm.DB { return db.Where("event = 'ours'") }),
			"Set":                 db.Set("tenant", 7).Session(&gorm.Session{}),
		} {
			var found [2][]string
			var tenant [2]any
			inspect := func(n int) func(*gorm.DB) error {
				return func(tx *gorm.DB) error {
					tenant[n], _ = tx.Get("tenant")
					return tx.Model(&fixture.Order{}).Order("id").Pluck("event", &found[n]).Error
				}
			}
			fixture.RequireNoError(t, handle.Transaction(inspect(0)))
			_, err := idempotency.Do(handle, "s", name, nil, inspect(1))
			fixture.RequireNoError(t, err)
			if !slices.Equal(found[0], found[1]) || tenant[0] != tenant[1] {
				t.Errorf("%s: got rows %q and tenant %v, want %q and %v as in Transaction",
					name, found[1], tenant[1], found[0], tenant[0])
			}
			fixture.RequireReplay(t, handle, name)
		}
	})
}

// A pool of one connection is enough for a handler, whatever handles it uses.
func TestPoolOfOneIsEnoughForAHandler(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{MaxConns: 1})
		for name, handle := range globalHandles {
			_, err := idempotency.Do(db, "s", name, nil, func(tx *gorm.DB) error {
				db := handle(db, tx)
				_, inner := idempotency.Do(db, "s", name+", inside", nil, fixture.WriteOrder)
				return errors.Join(
					inner,
					fixture.WriteOrder(db),
					db.Connection(fixture.WriteOrder),
					db.Transaction(fixture.WriteOrder),
					fixture.WriteOrder(db.Session(&gorm.Session{PrepareStmt: true})),
					fixture.WriteOrder(tx),
					db.Where("event = 'e'").Take(&fixture.Order{}).Error,
				)
			})
			fixture.RequireNoError(t, err)
		}
		fixture.AssertOrderCount(t, db, "e", 2*6)
	}, testdb.GoroutineFallback)
}

// WithoutScope marks a write that should survive the handler's rollback. It keeps the context's values and
// cancellation.
func TestWithoutScopeKeepsADeliberateWrite(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		ctx, cancel := context.WithCancel(context.WithValue(t.Context(), testContextKey{}, "mine"))
		defer cancel()
		_, err := idempotency.Do(db.WithContext(ctx), "s", "e", nil, func(tx *gorm.DB) error {
			outside := idempotency.WithoutScope(tx.Statement.Context)
			_, err := idempotency.Do(db.WithContext(outside), "s", "another", nil, fixture.PlaceOrder("outside"))
			fixture.RequireNoError(t, errors.Join(err, db.WithContext(outside).Create(&fixture.Order{Event: "outside"}).Error))
			// WithoutScope detaches the context, not the handle: tx still writes in the transaction.
			fixture.RequireNoError(t, fixture.WriteOrder(tx.WithContext(outside)))
			cancel()
			if outside.Value(testContextKey{}) != "mine" || outside.Err() == nil {
				t.Error("the context lost its value or its cancellation")
			}
			return fixture.ErrRollback
		})
		fixture.RequireError(t, err, fixture.ErrRollback)
		fixture.AssertOrderCount(t, db, "outside", 2)
		fixture.AssertOrderCount(t, db, "e", 0)
	}, testdb.RowLocks)
}

// readingValuer is a driver.Valuer that queries the database.
type readingValuer struct{ db *gorm.DB }

func (a readingValuer) Value() (driver.Value, error) { return "e", a.db.Take(&fixture.Order{}).Error }

// encryptedOrder is an order whose serializer queries the database on both writes and reads, as it might to fetch an
// encryption key.
type encryptedOrder struct {
	ID    uint
	Event string `gorm:"serializer:sealed"`
}

func (encryptedOrder) TableName() string { return "orders" }

type queryingSerializer struct{}

func (queryingSerializer) Value(ctx context.Context, _ *schema.Field, _ reflect.Value, value any) (any, error) {
	return value, ctx.Value(queryingSerializer{}).(*gorm.DB).WithContext(ctx).Take(&fixture.Order{}).Error
}

func (s queryingSerializer) Scan(ctx context.Context, field *schema.Field, of reflect.Value, value any) error {
	_, err := s.Value(ctx, field, of, value)
	return err
}

// Column types are the same inside a handler as outside, even after another statement has taken over the connection.
func TestColumnTypesInsideAHandler(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.MustExec(t, db, "CREATE TABLE typed (name varchar(7), price numeric(5, 2), quantity int)")
		fixture.MustExec(t, db, "INSERT INTO typed VALUES ('text', 1.5, 1)")
		columns := func(db *gorm.DB) (descriptions []string) {
			rows, err := db.Raw("SELECT name, price, quantity FROM typed").Rows()
			fixture.RequireNoError(t, errors.Join(err, fixture.WriteOrder(db)))
			defer rows.Close()
			types, err := rows.ColumnTypes()
			fixture.RequireNoError(t, err)
			for _, c := range types {
				length, hasLength := c.Length()
				precision, scale, isDecimal := c.DecimalSize()
				nullable, known := c.Nullable()
				descriptions = append(descriptions, fmt.Sprint(c.DatabaseTypeName(), c.ScanType(), length, hasLength, precision, scale, isDecimal, nullable, known))
			}
			return descriptions
		}
		want := columns(db)
		_, err := idempotency.Do(db, "s", "e", nil, func(*gorm.DB) error {
			if got := columns(db); !slices.Equal(got, want) {
				t.Errorf("got columns %q, want %q as outside a handler", got, want)
			}
			return nil
		})
		fixture.RequireNoError(t, err)
	}, testdb.GoroutineFallback)
}

// Valuers and serializers can query the database while another statement is using the handler's connection.
func TestValuersAndSerializersCanQuery(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		schema.RegisterSerializer("sealed", queryingSerializer{})
		for _, prepared := range []bool{false, true} {
			db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{PrepareStmt: prepared}})
			fixture.MustExec(t, db, "INSERT INTO orders (event) VALUES ('key')")
			db = db.WithContext(context.WithValue(t.Context(), queryingSerializer{}, db))
			use := func(handle *gorm.DB) error {
				return errors.Join(
					handle.Exec("INSERT INTO orders (event) VALUES (?)", readingValuer{db: db}).Error,
					handle.Create(&encryptedOrder{Event: "e"}).Error,
					handle.Find(&[]encryptedOrder{}).Error,
				)
			}
			for name, handle := range globalHandles {
				_, err := idempotency.Do(db, "s", name, nil, func(tx *gorm.DB) error {
					db := handle(db, tx)
					return errors.Join(use(tx), use(db), db.Transaction(use), use(tx))
				})
				fixture.RequireNoError(t, err)
			}
			fixture.AssertOrderCount(t, db, "e", int64(len(globalHandles)*4*2))
		}
	})
}

// writingValuer is a driver.Valuer that writes to the database.
type writingValuer struct{ db *gorm.DB }

func (w writingValuer) Value() (driver.Value, error) { return "e", fixture.WriteOrder(w.db) }

func TestValuerWriteJoins(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for _, result := range []error{fixture.ErrRollback, nil} {
			fixture.RequireError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
				fixture.MustExec(t, tx, "INSERT INTO orders (event) VALUES (?)", writingValuer{db: fixture.GlobalHandle(db, tx)})
				return result
			}), result)
		}
		fixture.AssertOrderCount(t, db, "e", 2)
	})
}

// A goroutine's write between the handler's return and COMMIT is rejected if the transaction does not commit.
func TestWriteBetweenHandlerAndFailedCommitIsRejected(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		completed := func() {}
		db := fixture.OpenDB(t, fixture.DBOptions{
			Dialector: fixture.UnpipelinedDialector(t, testdb.Of(t).DSN(t)),
			GORM: gorm.Config{Logger: fixture.StepLogger{
				Interface: logger.Discard,
				AfterStep: func(step string) {
					if step == "complete" {
						completed()
					}
				},
			}},
		})
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		written := make(chan error, 1)
		_, err := idempotency.Do(db.WithContext(ctx), "s", "e", nil, func(tx *gorm.DB) error {
			db := db.WithContext(context.WithoutCancel(tx.Statement.Context))
			completed = func() {
				go func() { written <- fixture.WriteOrder(db) }()
				time.Sleep(50 * time.Millisecond) // Long enough for a write that does not wait.
				cancel()
			}
			return fixture.PlaceOrder("rolled back")(tx)
		})
		fixture.RequireError(t, err, context.Canceled)
		fixture.RequireError(t, <-written, idempotency.ErrRefused)
		fixture.AssertOrderCount(t, db, "rolled back", 0)
		fixture.AssertOrderCount(t, db, "e", 0)
	})
}

// A context that is retained after its handler returns keeps neither the payload nor the handler's closure alive.
func TestRetainedContextDoesNotPinPayload(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		var retained context.Context
		var freed atomic.Int32
		func() {
			payload := make([]byte, 1<<20)
			event := new([1 << 20]byte)
			runtime.AddCleanup(&payload[0], func(int) { freed.Add(1) }, 0)
			runtime.AddCleanup(event, func(int) { freed.Add(1) }, 0)
			_, err := idempotency.Do(db, "s", "e", payload, func(tx *gorm.DB) error {
				retained = tx.Statement.Context //nolint:fatcontext // the context is retained on purpose
				event[0]++
				return nil
			})
			fixture.RequireNoError(t, err)
		}()
		fixture.Eventually(t, "payload and event are freed", func() bool {
			runtime.GC()
			return freed.Load() == 2
		})
		runtime.KeepAlive(retained)
	})
}

// The handler is found on a deep stack.
func TestHandlerOnADeepStack(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		var descend func(depth int) error
		descend = func(depth int) error {
			if depth > 0 {
				return descend(depth - 1)
			}
			return fixture.WriteOrder(db)
		}
		_, err := idempotency.Do(db, "s", "e", nil, func(*gorm.DB) error { return errors.Join(descend(100_000), fixture.ErrRollback) })
		fixture.RequireError(t, err, fixture.ErrRollback)
		fixture.AssertOrderCount(t, db, "e", 0)
	}, testdb.GoroutineFallback)
}

// Statements from goroutines that share the handler's tx are serialized. On a plain transaction the driver would panic.
func TestHandlerTxIsSafeForConcurrentUse(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		_, err := idempotency.Do(db, "s", "evt", nil, func(tx *gorm.DB) error {
			written := make(chan error)
			for range 20 {
				go func() { written <- tx.Create(&fixture.Order{Event: "evt"}).Error }()
			}
			var err error
			for range 20 {
				err = errors.Join(err, <-written)
			}
			return err
		})
		fixture.RequireNoError(t, err)
		fixture.AssertOrderCount(t, db, "evt", 20)
	})
}
