package stores_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"reflect"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
)

// recordingTB is a testing.TB that records failures instead of reporting them.
type recordingTB struct {
	testing.TB

	failures []string
	cleanups []func()
}

func (w *recordingTB) Cleanup(fn func()) { w.cleanups = append(w.cleanups, fn) }

func (w *recordingTB) Errorf(format string, args ...any) {
	w.failures = append(w.failures, fmt.Sprintf(format, args...))
}

func (w *recordingTB) Fatalf(format string, args ...any) {
	w.Errorf(format, args...)
	runtime.Goexit()
}

// assertToolFailure checks that use reports exactly one failure that matches want, or none if want is empty.
func assertToolFailure(t *testing.T, want string, use func(testing.TB)) {
	t.Helper()
	w := &recordingTB{TB: t}
	var group sync.WaitGroup
	group.Go(func() { use(w) })
	group.Wait()
	for _, cleanup := range w.cleanups {
		cleanup()
	}
	if len(w.failures) != min(len(want), 1) || !regexp.MustCompile("(?s)"+want).MatchString(strings.Join(w.failures, "")) {
		t.Errorf("got failures %q, want %q", w.failures, want)
	}
}

// underTest is the application code to which a tool delivers an event.
type underTest func(db *gorm.DB, id string) error

func (code underTest) deliver(_ context.Context, db *gorm.DB, event int) (any, error) {
	return "thanks", code(db, fmt.Sprint("evt_", event))
}

func doOnce(db *gorm.DB, id string, handler func(*gorm.DB) error, opts ...idempotency.Option) error {
	_, err := idempotency.Do(db, "shop", id, nil, handler, opts...)
	return err
}

func orderOnce(db *gorm.DB, id string) error { return doOnce(db, id, createOrder(id)) }

func noEffect(*gorm.DB) error { return nil }

// assertToolFailures runs Hammer and CrashPoints on separate databases, and checks their failures and their cleanup.
func assertToolFailures(t *testing.T, b backend, code underTest, hammer, crash string, opts ...gormtest.Option) {
	t.Helper()
	opts = append([]gormtest.Option{gormtest.WithEvents(4), gormtest.WithTimeout(2 * time.Minute)}, opts...)
	first, _ := b.open(t)
	second, _ := b.open(t)
	assertToolFailure(t, hammer, func(t testing.TB) { gormtest.Hammer(t, first, code.deliver, opts...) })
	assertToolFailure(t, crash, func(t testing.TB) { gormtest.CrashPoints(t, second, code.deliver, opts...) })
	for _, db := range []*gorm.DB{first, second} {
		if db.Migrator().HasTable("gormtest_journal") {
			t.Error("the journal table was not dropped")
		}
		requireNoError(t, orderOnce(db, "afterwards")) // A leftover trigger would fail without the journal table.
	}
}

func TestToolsPassCorrectHandlers(t *testing.T) {
	forEachBackend(t, mysqlAndSQLite, func(t *testing.T, b backend) {
		for name, code := range map[string]underTest{
			"Do": orderOnce,
			"DoBatch": func(db *gorm.DB, id string) error {
				events := []idempotency.Event{{ID: id}, {ID: id + " too"}, {ID: id}}
				_, err := idempotency.DoBatch(db, "shop", events, func(tx *gorm.DB, fresh []idempotency.Event) error {
					return tx.Create(make([]Order, len(fresh))).Error
				})
				return err
			},
			"WithBefore": func(db *gorm.DB, id string) error {
				var charge string
				return doOnce(db, id, func(tx *gorm.DB) error { return createOrder(charge)(tx) },
					idempotency.WithBefore(func(_ context.Context, key string) error {
						charge = key
						return nil
					}))
			},
			"inside a transaction": func(db *gorm.DB, id string) error {
				return db.Transaction(func(tx *gorm.DB) error { return orderOnce(tx, id) })
			},
			"the outer handle": func(db *gorm.DB, id string) error {
				return doOnce(db, id, func(*gorm.DB) error { return errors.Join(db.Find(&[]Order{}).Error, db.Transaction(createOrder(id))) })
			},
			"only a response": func(db *gorm.DB, id string) error {
				return doOnce(db, id, func(tx *gorm.DB) error { return idempotency.Respond(tx, 200, id) })
			},
			"an update that changes nothing": func(db *gorm.DB, id string) error {
				return errors.Join(orderOnce(db, id), db.Exec("UPDATE orders SET event = event WHERE id = 1").Error)
			},
		} {
			t.Run(name, func(t *testing.T) { assertToolFailures(t, b, code, "", "") })
		}
	})
}

func TestToolsFindWrongHandlers(t *testing.T) {
	const repeatedWrite = "changed the database.*orders: "
	forEachBackend(t, mysqlAndSQLite, func(t *testing.T, b backend) {
		var ran sync.Map
		for name, test := range map[string]struct {
			code          underTest
			hammer, crash string
		}{
			"a write before the call": {
				code: func(db *gorm.DB, id string) error {
					return errors.Join(createOrder(id)(db), doOnce(db, id, noEffect))
				},
				hammer: repeatedWrite + "INSERT .*helpers_test.go",
				crash:  repeatedWrite,
			},
			"an update that changes only letter case": {
				code: func(db *gorm.DB, id string) error {
					return errors.Join(orderOnce(db, id), db.Exec("UPDATE orders SET event = CASE HEX(event) WHEN '61' THEN 'A' ELSE 'a' END").Error)
				},
				hammer: repeatedWrite + "UPDATE .*gormtest_test.go",
				crash:  repeatedWrite,
			},
			"a delete before the call": {
				code: func(db *gorm.DB, id string) error {
					return errors.Join(db.Exec("DELETE FROM orders").Error, orderOnce(db, id))
				},
				hammer: repeatedWrite + "DELETE",
				crash:  repeatedWrite,
			},
			"a write after the commit": {
				code: func(db *gorm.DB, id string) error {
					result, err := idempotency.Do(db, "shop", id, nil, noEffect)
					if err != nil || result.Replayed {
						return err
					}
					return createOrder(id)(db)
				},
				hammer: "",
				crash:  "broke after COMMIT .* in orders outside .*: got 0, .* lost in a crash",
			},
			"a handler that does nothing": {
				code: func(db *gorm.DB, id string) error {
					return doOnce(db, id, noEffect)
				},
				hammer: "no event changed a row",
				crash:  "no event changed a row",
			},
			"no call": {
				code:   func(db *gorm.DB, id string) error { return createOrder(id)(db) },
				hammer: "claimed no idempotency key",
				crash:  "claimed no idempotency key",
			},
			"an ignored error": {
				code: func(db *gorm.DB, id string) error {
					_ = doOnce(db, id, createOrder(id), idempotency.WithWait(time.Minute))
					return nil
				},
				hammer: "",
				crash:  "acknowledged but not committed",
			},
			"a handler that deduplicates in memory": {
				code: func(db *gorm.DB, id string) error {
					return doOnce(db, id, func(tx *gorm.DB) error {
						if _, known := ran.LoadOrStore([2]any{db.ConnPool, id}, true); known {
							return nil
						}
						return createOrder(id)(tx)
					})
				},
				hammer: "",
				crash:  "rows changed in orders: got 0, .* not in memory",
			},
		} {
			t.Run(name, func(t *testing.T) { assertToolFailures(t, b, test.code, test.hammer, test.crash) })
		}
	})
}

// SQLite allows only one writer, so the write fails or blocks there.
func TestToolsFindAWriteOutsideTheTransaction(t *testing.T) {
	writeOutside := func(db *gorm.DB, id string) error {
		return doOnce(db, id, func(*gorm.DB) error {
			return createOrder(id)(db.WithContext(idempotency.WithoutScope(db.Statement.Context)))
		})
	}
	t.Parallel()
	t.Run("server", func(t *testing.T) {
		forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
			assertToolFailures(t, b, writeOutside, "", "in orders outside .*: got 2, .* was not rolled back")
			db, _ := b.open(t)
			assertToolFailure(t, "event shop a\\s+INSERT INTO `orders` ", func(t testing.TB) {
				requireNoError(t, writeOutside(gormtest.Record(t, db).DB(), "a"))
			})
			requireNoError(t, writeOutside(gormtest.Record(t, db, gormtest.WithExempt("orders")).DB(), "b"))
		})
	})
	t.Run("one writer", func(t *testing.T) {
		forEachBackend(t, sqliteBackends, func(t *testing.T, b backend) {
			db, _ := b.open(t)
			assertToolFailure(t, `event 0 failed \(first delivery\)`, func(t testing.TB) {
				gormtest.Hammer(t, db, underTest(writeOutside).deliver, gormtest.WithTimeout(time.Second))
			})
		})
	})
}

func TestToolsReleaseTheConnectionOfABlockedHandler(t *testing.T) {
	forEachBackend(t, mysqlAndSQLite, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		hangs := underTest(func(db *gorm.DB, id string) error {
			return doOnce(db.WithContext(t.Context()), id, func(tx *gorm.DB) error {
				defer func() { <-t.Context().Done() }()
				return createOrder(id)(tx)
			})
		})
		assertToolFailure(t, "timed out after", func(t testing.TB) { gormtest.Hammer(t, db, hangs.deliver, gormtest.WithTimeout(time.Second)) })
		assertCounts(t, db, 0, 0)
	})
}

// The library temporarily changes a setting for a joined claim. A crash can occur before it is restored.
func TestCrashPointsRestoreSessionSettings(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		gormtest.CrashPoints(t, db, underTest(func(db *gorm.DB, id string) error {
			return db.Transaction(func(tx *gorm.DB) error { return orderOnce(tx, id) })
		}).deliver)
		var same bool
		requireNoError(t, db.Raw("SELECT @@innodb_lock_wait_timeout = @@global.innodb_lock_wait_timeout").Scan(&same).Error)
		if !same {
			t.Error("innodb_lock_wait_timeout was not restored after a crash")
		}
	})
}

func TestToolsSupportAnySchema(t *testing.T) {
	forEachBackend(t, mysqlAndSQLite, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		requireNoError(t, db.Exec("CREATE TABLE `it's ä` (`left` JSON, b BLOB, c POINT, d DOUBLE)").Error)
		requireNoError(t, db.Exec("INSERT INTO `it's ä` (d) VALUES (0)").Error)
		requireNoError(t, db.Exec("CREATE VIEW seen AS SELECT * FROM orders").Error)
		counts := underTest(func(db *gorm.DB, id string) error {
			return errors.Join(db.Exec("UPDATE `it's ä` SET d = d + 0.25").Error, orderOnce(db, id))
		})
		gormtest.Hammer(t, db.Session(&gorm.Session{PrepareStmt: true}), counts.deliver, gormtest.WithExempt("it's ä"), gormtest.WithEvents(2))
		assertCounts(t, db, 2, 2)
		assertToolFailure(t, "claimed no idempotency key.*it's ä: UPDATE", func(t testing.TB) { gormtest.Hammer(t, db, counts.deliver) })
		requireNoError(t, db.Exec("CREATE TABLE gormtest_journal (id INTEGER)").Error)
		assertToolFailure(t, "use a separate database", func(t testing.TB) { gormtest.Hammer(t, db, counts.deliver) })
	})
}

func TestRecorderFindsACallInTheHandler(t *testing.T) {
	forEachBackend(t, mysqlAndSQLite, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		server := httptest.NewServer(http.NotFoundHandler())
		defer server.Close()
		assertToolFailure(t, `event shop evt\s.*/inside\s+at .*gormtest_test.go`, func(t testing.TB) {
			r := gormtest.Record(t, db)
			call := func(path string) error {
				response, err := (&http.Client{Transport: r.Transport(server.Client().Transport)}).Get(server.URL + path)
				if err != nil {
					return err
				}
				return response.Body.Close()
			}
			requireNoError(t, orderOnce(r.DB(), "earlier"))
			requireNoError(t, doOnce(r.DB(), "evt", func(*gorm.DB) error { return call("/inside") },
				idempotency.WithBefore(func(context.Context, string) error { return call("/before") })))
		})
		var got, want []map[string]any
		requireNoError(t, gormtest.Record(t, db).DB().Raw("SELECT * FROM orders").Scan(&got).Error)
		requireNoError(t, db.Raw("SELECT * FROM orders").Scan(&want).Error)
		if len(got) != 1 || !reflect.DeepEqual(got, want) {
			t.Errorf("got %#v through the recorder, want %#v", got, want)
		}
	})
}

func TestRequireSingleConn(t *testing.T) {
	forEachBackend(t, mysqlAndSQLite, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		gormtest.RequireSingleConn(t, db, func(db *gorm.DB) error { return errors.Join(orderOnce(db, "a"), orderOnce(db, "a")) })
		want := "a second connection was used.*SELECT .*gormtest_test.go"
		timeout := time.Minute
		if slices.ContainsFunc(sqliteMemoryBackends, func(m backend) bool { return m.name == b.name }) {
			want = "waiting for a second connection"
			timeout = 3 * time.Second
		}
		assertToolFailure(t, want, func(t testing.TB) {
			gormtest.RequireSingleConn(t, db, func(db *gorm.DB) error {
				pool, _ := db.DB()
				return doOnce(db, "b", func(*gorm.DB) error { return pool.QueryRowContext(db.Statement.Context, "SELECT 1").Scan(new(int)) })
			}, gormtest.WithTimeout(timeout))
		})
	})
}

func TestAgedKeysAreSwept(t *testing.T) {
	forEachBackend(t, mysqlAndSQLite, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		requireNoError(t, orderOnce(db, "old"))
		result, err := idempotency.Do(db, "shop", "old", nil, noEffect)
		gormtest.RequireReplayed(t, result, err)
		const age = 31*24*time.Hour + 250*time.Millisecond
		before := gormtest.RequireKey(t, db, "shop", "old")
		aged := gormtest.AgeKeys(t, db, age)
		after := gormtest.RequireKey(t, db, "shop", "old")
		if aged != 1 || before.ClaimedAt.Sub(after.ClaimedAt) != age || before.CompletedAt.Sub(*after.CompletedAt) != age {
			t.Errorf("got %d keys, changed from %+v to %+v; want 1, older by %v", aged, before, after, age)
		}
		requireNoError(t, orderOnce(db, "new"))
		sweeper, err := idempotency.NewSweeper(db, idempotency.SweeperConfig{})
		requireNoError(t, err)
		_, err = sweeper.Sweep(t.Context())
		requireNoError(t, err)
		gormtest.RequireNoKey(t, db, "shop", "old")
		assertToolFailure(t, "want none", func(t testing.TB) { gormtest.RequireNoKey(t, db, "shop", "new") })
	})
}
