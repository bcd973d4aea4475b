package gormtest_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// overlapFunc is either of the functions that gormtest.Overlap runs.
type overlapFunc = func(context.Context) error

// overlapOutcome is what a call of gormtest.Overlap has returned and reported.
type overlapOutcome struct {
	*toolOutcome

	deliverErr, otherErr error
}

// runOverlap calls gormtest.Overlap, and collects its failure instead of reporting it.
func runOverlap(t *testing.T, db *gorm.DB, deliver, other overlapFunc, opts ...gormtest.Option) *overlapOutcome {
	t.Helper()
	outcome := &overlapOutcome{}
	opts = append([]gormtest.Option{gormtest.WithTimeout(fixture.LongTimeout)}, opts...)
	outcome.toolOutcome = runTool(t, func(t testing.TB) {
		outcome.deliverErr, outcome.otherErr = gormtest.Overlap(t, db, deliver, other, opts...)
	})
	return outcome
}

// requireSuccess checks that Overlap passed, and that both functions returned nil.
func (o *overlapOutcome) requireSuccess(t *testing.T) {
	t.Helper()
	if o.text != "" || o.deliverErr != nil || o.otherErr != nil {
		t.Fatalf("got failure %q and the errors %v and %v, want none", o.text, o.deliverErr, o.otherErr)
	}
}

// requireEvidence is requireSuccess for a commit that must not have been released by the time limit.
func (o *overlapOutcome) requireEvidence(t *testing.T) {
	t.Helper()
	o.requireSuccess(t)
	if o.log != "" {
		t.Fatalf("got log %q, want a release on evidence", o.log)
	}
}

// asEvent returns a function that calls a store in the handler of an event.
func asEvent(db *gorm.DB, id string, store func(*gorm.DB) error) overlapFunc {
	return func(ctx context.Context) error {
		return fixture.ViaDo(db.WithContext(ctx), id, func(tx *gorm.DB) error { return store(fixture.GlobalHandle(db, tx)) })
	}
}

// asEndpoint returns a function that calls a store outside any handler.
func asEndpoint(db *gorm.DB, store func(*gorm.DB) error) overlapFunc {
	return func(ctx context.Context) error { return store(db.WithContext(ctx)) }
}

func readAndSave(db *gorm.DB) error { return fixture.CreditWallet(db, 1) }
func atomicAdd(db *gorm.DB) error   { return fixture.AddToWallet(db, 1) }

// creditOnce adds 1 to an empty wallet.
func creditOnce(db *gorm.DB) error {
	var w fixture.Wallet
	if err := db.Take(&w, 1).Error; err != nil || w.Balance > 0 {
		return err
	}
	return atomicAdd(db)
}

func creditOnceConditionally(db *gorm.DB) error {
	return db.Model(&fixture.Wallet{ID: 1}).Where("balance = 0").Update("balance", gorm.Expr("balance + 1")).Error
}

func creditForUpdate(db *gorm.DB) error {
	return db.Transaction(func(tx *gorm.DB) error {
		return errors.Join(tx.Clauses(fixture.ForUpdate).Take(&fixture.Wallet{}, 1).Error, readAndSave(tx))
	})
}

// creditWithMutex returns a store that has its own mutex.
func creditWithMutex() func(*gorm.DB) error {
	var mu sync.Mutex
	return func(db *gorm.DB) error {
		mu.Lock()
		defer mu.Unlock()
		return readAndSave(db)
	}
}

// The same store runs in the held event, and in each kind of other code. The database shows every wait here.
func TestOverlapShowsRacesAndPassesTheirRemedies(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db := fixture.OpenWallets(t, fixture.DBOptions{DSN: dsn})
		oldVersion, err := gorm.Open(testdb.Of(t).Dialector(dsn), &gorm.Config{Logger: db.Logger})
		fixture.RequireNoError(t, err)
		oldPool, err := oldVersion.DB()
		fixture.RequireNoError(t, err)
		defer oldPool.Close()

		for name, c := range map[string]struct {
			store       func(*gorm.DB) error
			wantBalance int
		}{
			"race: read and save":    {store: readAndSave, wantBalance: 1},
			"race: plain mutex":      {store: creditWithMutex(), wantBalance: 1},
			"race: status check":     {store: creditOnce, wantBalance: 2},
			"remedy: atomic":         {store: atomicAdd, wantBalance: 2},
			"remedy: FOR UPDATE":     {store: creditForUpdate, wantBalance: 2},
			"remedy: conditional":    {store: creditOnceConditionally, wantBalance: 1},
			"no conflict: only read": {store: func(db *gorm.DB) error { return db.Take(&fixture.Wallet{}, 1).Error }},
		} {
			for rival, other := range map[string]overlapFunc{
				"event":       asEvent(db, "second "+name, c.store),
				"endpoint":    asEndpoint(db, c.store),
				"old version": asEndpoint(oldVersion, c.store),
			} {
				t.Run(name+"/"+rival, func(t *testing.T) {
					fixture.MustExec(t, db, "UPDATE wallets SET balance = 0")
					runOverlap(t, db, asEvent(db, name+rival, c.store), other).requireEvidence(t)
					fixture.AssertBalance(t, db, 1, c.wantBalance)
				})
			}
		}
		fixture.RequirePoolIdle(t, db)
	}, testdb.RowLocks)
}

func TestOverlapReleasesTheCommitForAMutex(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenWallets(t, fixture.DBOptions{MaxConns: 3})
		var mu sync.Mutex
		underMutex := func(id string) overlapFunc {
			return func(ctx context.Context) error {
				mu.Lock()
				defer mu.Unlock()
				return asEvent(db, id, readAndSave)(ctx)
			}
		}
		outcome := runOverlap(t, db, underMutex("first"), underMutex("second"))
		outcome.requireSuccess(t)
		fixture.AssertBalance(t, db, 1, 2)
		if !strings.Contains(outcome.log, "mutex") {
			t.Errorf("got log %q, want a line about the time limit", outcome.log)
		}
	}, testdb.RowLocks)
}

// requireHeld checks that other runs after the handler of deliver, and sees neither its write nor a key.
func requireHeld(t *testing.T, db *gorm.DB, deliver func(ctx context.Context, handler func(*gorm.DB) error) error) {
	t.Helper()
	config, err := idempotency.ConfigOf(db)
	fixture.RequireNoError(t, err)
	countKeys := func() int { return fixture.QueryValue[int](t, db, "SELECT count(*) FROM "+config.Table) }
	keysBefore := countKeys()
	fixture.MustExec(t, db, "UPDATE wallets SET balance = 0")

	returned := make(chan struct{})
	handler := func(tx *gorm.DB) error {
		defer close(returned)
		time.Sleep(100 * time.Millisecond) // Overlap must not start other during the handler.
		return atomicAdd(tx)
	}
	runOverlap(t, db, func(ctx context.Context) error { return deliver(ctx, handler) }, func(context.Context) error {
		select {
		case <-returned:
		default:
			return errors.New("the handler has not returned")
		}
		fixture.AssertBalance(t, db, 1, 0)
		if got := countKeys(); got != keysBefore {
			return fmt.Errorf("got %d keys during the hold, want %d", got, keysBefore)
		}
		return nil
	}).requireEvidence(t)
	fixture.AssertBalance(t, db, 1, 1)
}

func TestOverlapHoldsEveryEntryPoint(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenWallets(t, fixture.DBOptions{})
		requireHeld(t, db, func(ctx context.Context, handler func(*gorm.DB) error) error {
			return enter(db.WithContext(ctx), "1", handler)
		})
	}, testdb.RowLocks)
}

func TestOverlapHoldsTheInboxABatchAndAPreset(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenWallets(t, fixture.DBOptions{DSN: testdb.Of(t).InboxDSN(t)})
		requireHeld(t, db, func(ctx context.Context, handler func(*gorm.DB) error) error {
			in, err := inbox.New(db, inbox.Config{})
			if err != nil {
				return err
			}
			in.Handle("mail", func(tx *gorm.DB, _ inbox.Message) error { return handler(tx) })
			return errors.Join(in.Add(db, inbox.Message{Source: "mail", ID: "1"}), in.RunOnce(ctx))
		})
		requireHeld(t, db, func(ctx context.Context, handler func(*gorm.DB) error) error {
			_, err := idempotency.DoBatch(db.WithContext(ctx), "s", fixture.EventsOf("1", "2", "3"), func(tx *gorm.DB, _ []idempotency.Event) error {
				return handler(tx)
			})
			return err
		})
		requireHeld(t, db, func(ctx context.Context, handler func(*gorm.DB) error) error { // It also looks up an earlier ID.
			endpoint := webhook.Handler(db, webhook.Shopify("secret"), func(tx *gorm.DB, _ webhook.Event) error { return handler(tx) })
			response := httptest.NewRecorder()
			endpoint.ServeHTTP(response, gormtest.Shopify(1).Request("secret").WithContext(ctx))
			if response.Code != http.StatusOK {
				return fixture.ErrNotAcknowledged
			}
			return nil
		})
	}, testdb.RowLocks)
}

func TestOverlapUsesTheConfiguredTable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		admin := fixture.OpenWallets(t, fixture.DBOptions{DSN: dsn})
		pool, err := admin.DB()
		fixture.RequireNoError(t, err)
		tables := map[string][]migrations.Option{"event_keys": nil}
		if testdb.Of(t).Has(testdb.PostgreSQL) {
			fixture.MustExec(t, admin, "CREATE SCHEMA billing")
			tables["billing.partitioned_keys"] = []migrations.Option{migrations.WithPartitions(2)}
		} else {
			tables[admin.Migrator().CurrentDatabase()+".qualified_keys"] = nil
		}
		for table, options := range tables {
			fixture.RequireNoError(t, migrations.Up(t.Context(), pool, append(options, migrations.WithTable(table))...))
			db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, Config: idempotency.Config{Table: table}, GORM: gorm.Config{PrepareStmt: true}})
			requireHeld(t, db, func(ctx context.Context, handler func(*gorm.DB) error) error {
				return fixture.ViaDo(db.WithContext(ctx), "1", handler)
			})
		}
	}, testdb.RowLocks)
}

// If other's own commit were held too, its later steps would run after the release.
func TestOverlapHoldsOnlyTheFirstCommit(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenWallets(t, fixture.DBOptions{})
		runOverlap(t, db, asEvent(db, "first", readAndSave), func(ctx context.Context) error {
			return errors.Join(asEvent(db, "unrelated", fixture.NoopHandler)(ctx), asEvent(db, "second", readAndSave)(ctx))
		}).requireEvidence(t)
		fixture.AssertBalance(t, db, 1, 1)
	}, testdb.RowLocks)
}

func TestOverlapIgnoresAWaitForAnotherTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenWallets(t, fixture.DBOptions{})
		unrelated := db.Begin()
		fixture.RequireNoError(t, fixture.AddToWallet(unrelated, 2))
		runOverlap(t, db, asEvent(db, "first", readAndSave), func(context.Context) error {
			time.AfterFunc(200*time.Millisecond, func() { unrelated.Rollback() })
			return errors.Join(fixture.AddToWallet(db, 2), readAndSave(db))
		}).requireEvidence(t)
		fixture.AssertBalance(t, db, 1, 1)
	}, testdb.RowLocks)
}

func TestOverlapSeesAWaitForATableLock(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenWallets(t, fixture.DBOptions{})
		alter := func(db *gorm.DB) error { return db.Exec("ALTER TABLE wallets ADD note text").Error }
		runOverlap(t, db, asEvent(db, "first", atomicAdd), asEndpoint(db, alter)).requireEvidence(t)
	}, testdb.RowLocks)
}

// MySQL omits a transaction that has asked only for shared locks from InnoDB's status.
func TestOverlapSeesAWaitForASharedLock(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenWallets(t, fixture.DBOptions{})
		fixture.MustExec(t, db, "CREATE TABLE cards (wallet_id bigint, FOREIGN KEY (wallet_id) REFERENCES wallets (id))")
		shareLock := fixture.PerDatabase[string]{Postgres: "FOR SHARE", MySQL: "LOCK IN SHARE MODE"}
		for name, statement := range map[string]string{
			"locking read": "SELECT balance FROM wallets WHERE id = 1 " + shareLock.Of(t),
			"foreign key":  "INSERT INTO cards VALUES (1)",
		} {
			waits := func(db *gorm.DB) error {
				return db.Transaction(func(tx *gorm.DB) error { return tx.Exec(statement).Error })
			}
			runOverlap(t, db, asEvent(db, name, creditForUpdate), asEndpoint(db, waits)).requireEvidence(t)
		}
	}, testdb.RowLocks)
}

// MySQL creates the lock on a new row or index entry only when another session asks for it, and names that session as its owner.
func TestOverlapSeesASharedLockWaitForANewEntry(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, c := range map[string]struct{ write, read string }{
			"row":         {write: "INSERT INTO wallets (id, balance) VALUES (3, 0)", read: "SELECT balance FROM wallets WHERE id = 3"},
			"index entry": {write: "UPDATE wallets SET balance = 7 WHERE id = 1", read: "SELECT id FROM wallets WHERE balance = 7"},
		} {
			t.Run(name, func(t *testing.T) {
				db := fixture.OpenWallets(t, fixture.DBOptions{})
				fixture.MustExec(t, db, "CREATE INDEX by_balance ON wallets (balance)")
				writes := func(tx *gorm.DB) error { return tx.Exec(c.write).Error }
				waits := func(db *gorm.DB) error {
					return db.Transaction(func(tx *gorm.DB) error { return tx.Exec(c.read + " LOCK IN SHARE MODE").Error })
				}
				runOverlap(t, db, asEvent(db, name, writes), asEndpoint(db, waits)).requireEvidence(t)
			})
		}
	}, testdb.MySQL)
}

// On MySQL 9, information_schema.processlist fails while any session runs a statement that it cannot convert to utf8mb3.
func TestOverlapSeesAWaitWhateverItsStatementContains(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenWallets(t, fixture.DBOptions{})
		for name, literal := range map[string]string{"emoji": "'\U0001F389'", "binary": "_binary'\xe3\xb0\xc4'"} {
			update := func(db *gorm.DB) error {
				return db.Exec("UPDATE wallets SET balance = length(" + literal + ") WHERE id = 1").Error
			}
			runOverlap(t, db, asEvent(db, name, atomicAdd), asEndpoint(db, update)).requireEvidence(t)
		}
	}, testdb.MySQL)
}

func TestOverlapHoldsLongerThanTheSessionsLockTimeout(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenWallets(t, fixture.DBOptions{})
		impatient := func(db *gorm.DB) error { return errors.Join(db.Exec(testdb.Of(t).ShortLockWait).Error, atomicAdd(db)) }
		runOverlap(t, db, asEvent(db, "first", impatient), func(context.Context) error {
			time.Sleep(200 * time.Millisecond)
			return nil
		}).requireSuccess(t)
	}, testdb.PostgreSQL)
}

// These locks belong to a session, so one that is not released stays on a connection of the application's pool.
func TestOverlapReleasesItsUserLocks(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenWallets(t, fixture.DBOptions{})
		pool, err := db.DB()
		fixture.RequireNoError(t, err)
		pool.SetMaxIdleConns(10) // Closing a connection would release its locks.
		var trigger string
		runOverlap(t, db, asEvent(db, "first", atomicAdd), func(context.Context) error {
			return db.Raw("SELECT action_statement FROM information_schema.triggers WHERE trigger_schema = DATABASE()").Scan(&trigger).Error
		}).requireEvidence(t)

		locks := regexp.MustCompile(`GET_LOCK\('(\w+)'`).FindAllStringSubmatch(trigger, -1)
		if len(locks) == 0 {
			t.Fatalf("got no lock in the trigger %q", trigger)
		}
		for _, lock := range locks {
			if !fixture.QueryValue[bool](t, db, "SELECT IS_FREE_LOCK(?)", lock[1]) {
				t.Errorf("the lock %s is still held", lock[1])
			}
		}
	}, testdb.MySQL)
}

func TestOverlapReturnsBothErrors(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenWallets(t, fixture.DBOptions{})
		errAfterCommit := errors.New("after the commit")
		outcome := runOverlap(t, db,
			func(ctx context.Context) error {
				return errors.Join(asEvent(db, "first", atomicAdd)(ctx), errAfterCommit)
			},
			asEvent(db, "second", func(db *gorm.DB) error { return errors.Join(atomicAdd(db), idempotency.ErrSkip) }),
		)
		fixture.AssertError(t, outcome.deliverErr, errAfterCommit)
		fixture.AssertError(t, outcome.otherErr, idempotency.ErrSkip)
		fixture.AssertBalance(t, db, 1, 1)
	}, testdb.RowLocks)
}
