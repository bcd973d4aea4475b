package transactions

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/store/mysql"
	"github.com/gorm-idempotency/idempotency/internal/testrig/snapshottest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/verdict"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// senderWithEarlierID looks each new event up under a second ID, as the presets of GitHub, Shopify and Slack do.
var senderWithEarlierID = webhook.Sender{
	Source: "s",
	Verify: fixture.TrustedSender.Verify,
	ID:     fixture.TrustedSender.ID,
	Keep:   []string{"Idempotency-Key"},
	EarlierID: func(header http.Header, _ []byte) (string, error) {
		return "earlier " + header.Get("Idempotency-Key"), nil
	},
}

// optionEntryPoint is a fixture.EntryPoint that takes options.
type optionEntryPoint func(db *gorm.DB, id string, handler func(*gorm.DB) error, opts ...idempotency.Option) error

// ownTransactions has every entry point that begins a transaction, with the settings that make it send the most statements.
// The integrations have the same test in their own modules.
var ownTransactions = map[string]optionEntryPoint{
	"Idempotent": fixture.ViaIdempotent,
	"DoValue": func(db *gorm.DB, id string, handler func(*gorm.DB) error, opts ...idempotency.Option) error {
		_, _, err := idempotency.DoValue(db, "s", id, nil, func(tx *gorm.DB) (int, error) { return 1, handler(tx) }, opts...)
		return err
	},
	"WithBefore": func(db *gorm.DB, id string, handler func(*gorm.DB) error, opts ...idempotency.Option) error {
		return viaProcess(db, id, handler, append(opts, idempotency.WithBefore(func(context.Context, string) error { return nil }))...)
	},
	"Connection": func(db *gorm.DB, id string, handler func(*gorm.DB) error, opts ...idempotency.Option) error {
		return db.Connection(func(conn *gorm.DB) error {
			return viaProcess(conn.Session(&gorm.Session{}), id, handler, opts...)
		})
	},
	"DoBatch": viaBatchWithDuplicate,
	"WithStrictOrder": func(db *gorm.DB, id string, handler func(*gorm.DB) error, opts ...idempotency.Option) error {
		return viaBatchWithDuplicate(db, id, handler, append(opts, idempotency.WithStrictOrder())...)
	},
	"Process": viaProcess,
	"Handler": func(db *gorm.DB, id string, handler func(*gorm.DB) error, opts ...idempotency.Option) error {
		handle := func(tx *gorm.DB, _ webhook.Event) error { return handler(tx) }
		return fixture.PostEvent(db.Statement.Context, id, webhook.Handler(db, senderWithEarlierID, handle, opts...))
	},
	"EventID": func(db *gorm.DB, id string, handler func(*gorm.DB) error, opts ...idempotency.Option) error {
		return fixture.PostEvent(db.Statement.Context, id, webhook.EventID(db, senderWithEarlierID, opts...)(fixture.AsHTTPHandler(db, handler)))
	},
	"IdempotencyKey": func(db *gorm.DB, id string, handler func(*gorm.DB) error, _ ...idempotency.Option) error {
		middleware := webhook.IdempotencyKey(db, func(*http.Request) string { return "client \U0001fae9" })
		quoted := `"` + id + `"` // A quoted key of an owner with a character from Unicode 16 has three earlier IDs.
		return fixture.PostEvent(db.Statement.Context, quoted, middleware(fixture.AsHTTPHandler(db, handler)))
	},
	"Inbox.Handle": func(db *gorm.DB, id string, handler func(*gorm.DB) error, opts ...idempotency.Option) error {
		return fixture.ViaInbox(db, func(in *inbox.Inbox) error {
			in.Handle("s", func(tx *gorm.DB, _ inbox.Message) error { return handler(tx) }, opts...)
			return in.Add(db, inbox.Message{Source: "s", ID: id, OrderingKey: "k"})
		})
	},
	"Inbox.HandleExternal": func(db *gorm.DB, id string, handler func(*gorm.DB) error, opts ...idempotency.Option) error {
		return fixture.ViaInbox(db, func(in *inbox.Inbox) error {
			in.HandleExternal("s", func(context.Context, string, inbox.Message) (func(*gorm.DB) error, error) { return handler, nil }, opts...)
			return in.Add(db, inbox.Message{Source: "s", ID: id})
		})
	},
	"Inbox.Webhook": func(db *gorm.DB, id string, handler func(*gorm.DB) error, opts ...idempotency.Option) error {
		return fixture.ViaInbox(db, func(in *inbox.Inbox) error {
			handle := func(tx *gorm.DB, _ webhook.Event) error { return handler(tx) }
			return fixture.PostEvent(db.Statement.Context, id, in.Webhook(senderWithEarlierID, handle, opts...))
		})
	},
}

func viaProcess(db *gorm.DB, id string, handler func(*gorm.DB) error, opts ...idempotency.Option) error {
	event := webhook.Event{Header: http.Header{"Idempotency-Key": {id}}}
	_, err := webhook.Process(db, senderWithEarlierID, event, handler, opts...)
	return err
}

// viaBatchWithDuplicate delivers a batch that has the previous event too.
func viaBatchWithDuplicate(db *gorm.DB, id string, handler func(*gorm.DB) error, opts ...idempotency.Option) error {
	_, err := idempotency.DoBatch(db, "s", fixture.EventsOf("first", id), func(tx *gorm.DB, _ []idempotency.Event) error { return handler(tx) }, opts...)
	return err
}

func TestRowLockIsEnoughAtRepeatableRead(t *testing.T) {
	t.Parallel()
	withOptions := []idempotency.Option{idempotency.WithTxOptions(&sql.TxOptions{Isolation: sql.LevelRepeatableRead})}
	settings := map[string]struct {
		level sql.IsolationLevel
		opts  []idempotency.Option
	}{
		"ConnectionIsolation": {level: idempotency.ConnectionIsolation},
		"RepeatableRead":      {level: sql.LevelRepeatableRead},
		"WithTxOptions":       {opts: withOptions},
	}
	testdb.Each(t, func(t *testing.T) {
		for name, enter := range ownTransactions {
			for settingName, setting := range settings {
				if name == "IdempotencyKey" && setting.opts != nil {
					continue // It takes no such options.
				}
				t.Run(name+"/"+settingName, func(t *testing.T) {
					t.Parallel()
					db := fixture.OpenDB(t, fixture.DBOptions{DSN: testdb.Of(t).InboxDSN(t), Config: idempotency.Config{Isolation: setting.level}})
					ledger := snapshottest.New(t, db)
					for _, id := range []string{"first", "second"} { // Only the first call on a pool checks the schema.
						fixture.RequireNoError(t, enter(db, id, ledger.Handle, setting.opts...))
						ledger.RequireCurrentReads()
					}
				})
			}
		}
	}, testdb.MySQL)
}

// statementHook is a logger that calls a function after each occurrence of a statement.
type statementHook struct {
	logger.Interface

	statement string
	call      func()
}

func (h *statementHook) Trace(_ context.Context, _ time.Time, statement func() (string, int64), _ error) {
	if text, _ := statement(); strings.Contains(text, h.statement) {
		h.call()
	}
}

// A batch claims its keys in parts if another consumer keeps committing one between the lookup and the INSERT.
func TestRowLockIsEnoughAfterABatchHasLostKeys(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const lostKeys = 4
		dsn := testdb.Of(t).DSN(t)
		other := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		events := fixture.NumberedEvents(2 * lostKeys)
		lost := 0
		beforeInsert := &statementHook{Interface: logger.Discard, statement: mysql.ShortenLockWait, call: func() {
			if lost < lostKeys {
				fixture.AssertNoError(t, fixture.OnGoroutine(func() error { return fixture.ViaDo(other, events[lost].ID, fixture.WriteOrder) }))
				lost++
			}
		}}
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, GORM: gorm.Config{Logger: beforeInsert}, Config: idempotency.Config{Isolation: sql.LevelRepeatableRead}})
		ledger := snapshottest.New(t, db)

		_, err := idempotency.DoBatch(db, "s", events, func(tx *gorm.DB, fresh []idempotency.Event) error {
			if want := len(events) - lostKeys; len(fresh) != want {
				t.Errorf("got %d new events, want %d", len(fresh), want)
			}
			// A locking read of the absent keys would block this event until the batch ends.
			unrelated := other.WithContext(idempotency.WithoutScope(t.Context()))
			return errors.Join(ledger.Handle(tx), fixture.ViaDo(unrelated, "unrelated", fixture.WriteOrder))
		})
		fixture.RequireNoError(t, err)
		ledger.RequireCurrentReads()
	}, testdb.MySQL)
}

// Events can share an earlier ID, as those of one action in Shopify do. The lookup then finds a row, and the handler still runs.
func TestRowLockIsEnoughAfterASharedEarlierID(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Isolation: sql.LevelRepeatableRead}})
		ledger := snapshottest.New(t, db)
		_, err := idempotency.Do(db, "s", "earlier e", []byte("other"), fixture.NoopHandler)
		fixture.RequireNoError(t, err)
		fixture.RequireNoError(t, viaProcess(db, "e", ledger.Handle))
		ledger.RequireCurrentReads()
	}, testdb.MySQL)
}

// poolWithoutLevels cannot set an isolation level, like an old wrapper of a driver. Its next query fails if queryErr is set.
type poolWithoutLevels struct {
	*sql.DB

	queryErr error
}

func (p *poolWithoutLevels) GetDBConn() (*sql.DB, error) { return p.DB, nil }

func (p *poolWithoutLevels) BeginTx(ctx context.Context, options *sql.TxOptions) (*sql.Tx, error) {
	if options != nil && options.Isolation != sql.LevelDefault {
		return nil, errors.New("sql: driver does not support non-default isolation level")
	}
	return p.DB.BeginTx(ctx, options)
}

func (p *poolWithoutLevels) QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error) {
	if err := p.queryErr; err != nil {
		p.queryErr = nil
		return nil, err
	}
	return p.DB.QueryContext(ctx, query, args...)
}

func TestEarlierIDOnADriverWithoutIsolationLevels(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		plain, err := fixture.OpenDB(t, fixture.DBOptions{}).DB()
		fixture.RequireNoError(t, err)
		pool := &poolWithoutLevels{DB: plain}
		config := idempotency.Config{Isolation: idempotency.ConnectionIsolation}
		db := fixture.OpenDB(t, fixture.DBOptions{Dialector: testdb.Of(t).PoolDialector(pool), Config: config})
		ledger := snapshottest.New(t, db)

		fixture.RequireNoError(t, fixture.ViaDo(db, "earlier stored", fixture.NoopHandler))
		fixture.RequireNoError(t, viaProcess(db, "stored", fixture.MustNotRun(t)))
		fixture.RequireNoError(t, viaProcess(db, "new", ledger.Handle))
		ledger.RequireCurrentReads()

		// The lookup is part of the claim, so its failure must not use up one of the event's attempts.
		pool.queryErr = errors.New("the service that issues passwords is unavailable")
		err = viaProcess(db, "e", fixture.MustNotRun(t))
		if got := idempotency.Decide(err); got != idempotency.Pause {
			t.Errorf("got %v for the error %v, want a pause", got, err)
		}
	}, testdb.MySQL)
}

// In the caller's transaction, the call's own reads can take the snapshot, so the manual says to lock before the call.
func TestRowLockMustPrecedeACallInTheCallersTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, name := range []string{"Idempotent", "DoBatch", "Process"} {
			enter := ownTransactions[name]
			t.Run(name+"/before the call", func(t *testing.T) {
				t.Parallel()
				db := fixture.OpenDB(t, fixture.DBOptions{})
				ledger := snapshottest.New(t, db)
				fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error {
					return errors.Join(ledger.AddEntry(), ledger.Lock(tx), enter(tx, "e", ledger.Read))
				}))
				ledger.RequireCurrentReads()
			})
			t.Run(name+"/in the handler", func(t *testing.T) {
				t.Parallel()
				db := fixture.OpenDB(t, fixture.DBOptions{})
				ledger := snapshottest.New(t, db)
				fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error { return enter(tx, "e", ledger.Handle) }))
				ledger.RequireStaleRead()
			})
		}
	}, testdb.MySQL)
}

// The lookup of an earlier ID has the same results inside the transaction and before it.
func TestEarlierIDAtEachIsolationLevel(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, level := range []sql.IsolationLevel{sql.LevelDefault, idempotency.ConnectionIsolation, sql.LevelRepeatableRead} {
			t.Run(fmt.Sprint(level), func(t *testing.T) {
				t.Parallel()
				dsn := testdb.Of(t).DSN(t)
				earlierVersion := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
				db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, MaxConns: 1, Config: idempotency.Config{Isolation: level, Wait: -1}})

				fixture.RequireNoError(t, fixture.ViaDo(earlierVersion, "earlier e", func(tx *gorm.DB) error {
					outside := db.WithContext(idempotency.WithoutScope(t.Context()))
					fixture.AssertError(t, viaProcess(outside, "e", fixture.MustNotRun(t)), idempotency.ErrInFlight)
					return fixture.WriteOrder(tx)
				}))
				result, err := webhook.Process(db, senderWithEarlierID, webhook.Event{Header: http.Header{"Idempotency-Key": {"e"}}}, fixture.MustNotRun(t))
				fixture.RequireNoError(t, err)
				if !result.Replayed || result.Provisional {
					t.Errorf("got %+v, want a replay that is not provisional", result)
				}

				fixture.RequireNoError(t, idempotency.Forget(t.Context(), db, "s", "earlier e"))
				fixture.RequireNoError(t, viaProcess(db, "e", fixture.MustNotRun(t))) // The event now has its own key.

				// The lookup follows the function of WithBefore, which can take seconds.
				meanwhile := idempotency.WithBefore(func(ctx context.Context, _ string) error {
					return fixture.ViaDo(earlierVersion.WithContext(idempotency.WithoutScope(ctx)), "earlier slow", fixture.NoopHandler)
				})
				fixture.RequireNoError(t, viaProcess(db, "slow", fixture.MustNotRun(t), meanwhile))

				// A different payload under the earlier ID is another event.
				_, err = idempotency.Do(earlierVersion, "s", "earlier shared", []byte("other"), fixture.NoopHandler)
				fixture.RequireNoError(t, err)
				fixture.RequireNoError(t, viaProcess(db, "shared", fixture.WriteOrder))

				// A call inside a transaction or a handler cannot begin another transaction for the lookup.
				fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error { return viaProcess(tx, "joined", fixture.WriteOrder) }))
				fixture.RequireNoError(t, fixture.ViaDo(db, "outer", func(tx *gorm.DB) error {
					return viaProcess(db.WithContext(tx.Statement.Context), "nested", fixture.WriteOrder)
				}))
				fixture.AssertOrderCount(t, db, "e", 4)
			})
		}
	}, testdb.RowLocks)
}

// On PostgreSQL, the row of the enclosing handler looks like that of a processed event.
func TestEarlierIDOfAnEnclosingHandlerIsReentrant(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		err := fixture.ViaDo(db, "earlier e", func(tx *gorm.DB) error { return viaProcess(tx, "e", fixture.MustNotRun(t)) })
		fixture.RequireError(t, err, idempotency.ErrReentrant)
		fixture.AssertKeyCount(t, db, "s", 0)
	})
}

// GitHub does not redeliver, and the holder may have another event with the same earlier ID.
func TestEndpointOutwaitsTheHolderOfAnEarlierID(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		holder := fixture.HoldKey(t, fixture.OpenDB(t, fixture.DBOptions{DSN: dsn}), "s", "earlier e", []byte("other"))
		release := sync.OnceFunc(func() { holder.Release(nil) })
		config := idempotency.Config{Wait: -1, Observe: func(context.Context, idempotency.Observation) { release() }}
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, Config: config})
		fixture.RequireNoError(t, ownTransactions["Handler"](db, "e", fixture.WriteOrder))
		fixture.AssertOrderCount(t, db, "e", 1)
	}, testdb.RowLocks)
}

func TestDuplicateIsReplayedWhileItsEarlierIDIsInFlight(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, level := range []sql.IsolationLevel{sql.LevelDefault, sql.LevelRepeatableRead} {
			dsn := testdb.Of(t).DSN(t)
			other := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
			fixture.RequireNoError(t, viaProcess(other, "e", fixture.NoopHandler))
			holder := fixture.HoldKey(t, other, "s", "earlier e", nil)
			db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, Config: idempotency.Config{Isolation: level, Wait: -1}})
			fixture.AssertNoError(t, viaProcess(db, "e", fixture.MustNotRun(t)))
			holder.Release(nil)
		}
	}, testdb.RowLocks)
}

// The recipe for work that several hooks share relies on this.
func TestEarlierIDIsFreeInAnotherSource(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Wait: -1}})
		outside := db.WithContext(idempotency.WithoutScope(t.Context()))
		fixture.RequireNoError(t, viaProcess(db, "e", func(*gorm.DB) error {
			fixture.AssertError(t, fixture.ViaDo(outside, "earlier e", fixture.MustNotRun(t)), idempotency.ErrInFlight)
			_, err := idempotency.Do(outside, "other", "earlier e", nil, fixture.WriteOrder)
			return err
		}))
		fixture.AssertOrderCount(t, db, "e", 1)
	}, testdb.PostgreSQL)
}

// On PostgreSQL, a batch keeps the locks of its duplicates.
func TestStoredEarlierIDIsReplayedDuringABatchWithThatID(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Wait: -1}})
		fixture.RequireNoError(t, fixture.ViaDo(db, "earlier e", fixture.NoopHandler))
		outside := db.WithContext(idempotency.WithoutScope(t.Context()))
		events := []idempotency.Event{{ID: "earlier e"}, {ID: "other"}}
		_, err := idempotency.DoBatch(db, "s", events, func(*gorm.DB, []idempotency.Event) error {
			return viaProcess(outside, "e", fixture.MustNotRun(t))
		})
		fixture.RequireNoError(t, err)
	}, testdb.RowLocks)
}

// The holder commits before each statement in turn. Above READ COMMITTED, that can be after the transaction's snapshot.
func TestEarlierIDIsNotMissedWheneverItsHolderCommits(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, setup := range []struct {
			connectionLevel string
			level           sql.IsolationLevel
		}{
			{connectionLevel: "read committed"},
			{connectionLevel: "read committed", level: sql.LevelRepeatableRead},
			{connectionLevel: "serializable", level: idempotency.ConnectionIsolation},
		} {
			dsn := testdb.Of(t).DSN(t)
			other := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
			config := idempotency.Config{Isolation: setup.level, Wait: -1}
			db, trace := fixture.OpenTraced(t, fixture.DBOptions{DSN: dsn, MaxConns: 1, Config: config})
			fixture.MustExec(t, db, "SET default_transaction_isolation = '"+setup.connectionLevel+"'")
			for position := range 10 {
				id := fmt.Sprint(position)
				holder := fixture.HoldKey(t, other, "s", "earlier "+id, nil)
				release := sync.OnceFunc(func() { holder.Release(nil) })
				var sent atomic.Int64
				trace.BeforeEach(func(*pgx.Conn, string) {
					if sent.Add(1) > int64(position) {
						release()
					}
				})
				if err := viaProcess(db, id, fixture.MustNotRun(t)); err != nil {
					fixture.AssertError(t, err, verdict.ErrEarlierInFlight) // An endpoint retries only this kind of ErrInFlight.
				}
				release()
				fixture.AssertNoError(t, viaProcess(db, id, fixture.MustNotRun(t)))
			}
		}
	}, testdb.PostgreSQL)
}
