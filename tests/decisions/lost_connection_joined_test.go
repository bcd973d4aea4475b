package decisions

import (
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// joinedCall makes one call in the transaction tx.
type joinedCall func(tx *gorm.DB, in *inbox.Inbox) error

// storedEvent is the ID of an event that has been processed, without a payload.
const storedEvent = "stored"

func writeAndReturn(entryPoint string, returned error) joinedCall {
	return func(tx *gorm.DB, _ *inbox.Inbox) error {
		return fixture.EntryPoints[entryPoint](tx, rand.Text(), func(tx *gorm.DB) error {
			if err := fixture.InsertOrder(tx, "lost"); err != nil {
				return err
			}
			return returned
		})
	}
}

var joinedCalls = map[string]joinedCall{
	"Do":                writeAndReturn("Do", nil),
	"skip":              writeAndReturn("Do", idempotency.ErrSkip),
	"failure":           writeAndReturn("Do", errors.New("out of stock")),
	"Permanent":         writeAndReturn("Do", idempotency.Permanent(errors.New("malformed"))),
	"DoBatch":           writeAndReturn("DoBatch", nil),
	"skip in DoBatch":   writeAndReturn("DoBatch", idempotency.ErrSkip),
	"skip in two calls": writeAndReturn("nested", idempotency.ErrSkip),
	"Transaction": func(tx *gorm.DB, _ *inbox.Inbox) error {
		return fixture.ViaDo(tx, rand.Text(), func(tx *gorm.DB) error {
			return tx.Transaction(func(nested *gorm.DB) error { return fixture.InsertOrder(nested, "lost") })
		})
	},
	"violation": func(tx *gorm.DB, _ *inbox.Inbox) error {
		return fixture.ViaDo(tx, rand.Text(), func(tx *gorm.DB) error {
			return tx.Exec("INSERT INTO orders (id, event) VALUES (-1, 'lost'), (-1, 'lost')").Error
		})
	},
	"duplicate": func(tx *gorm.DB, _ *inbox.Inbox) error { return fixture.ViaDo(tx, storedEvent, fixture.NoopHandler) },
	"mismatch": func(tx *gorm.DB, _ *inbox.Inbox) error {
		_, err := idempotency.Do(tx, "s", storedEvent, []byte("other"), fixture.NoopHandler)
		return err
	},
	"DoValue": func(tx *gorm.DB, _ *inbox.Inbox) error {
		_, _, err := idempotency.DoValue(tx, "s", rand.Text(), nil, func(*gorm.DB) (int, error) { return 1, nil })
		return err
	},
	"Replay": func(tx *gorm.DB, _ *inbox.Inbox) error {
		_, err := idempotency.Replay(tx, "s", "unknown", nil)
		return err
	},
	"Forget": func(tx *gorm.DB, _ *inbox.Inbox) error {
		return idempotency.Forget(tx.Statement.Context, tx, "s", storedEvent)
	},
	"Add": func(tx *gorm.DB, in *inbox.Inbox) error {
		return in.Add(tx, inbox.Message{Source: "queued", ID: rand.Text()})
	},
}

var callersTransactions = map[string]func(db *gorm.DB, use func(*gorm.DB) error) error{
	"Transaction": func(db *gorm.DB, use func(*gorm.DB) error) error { return db.Transaction(use) },
	"handler":     func(db *gorm.DB, use func(*gorm.DB) error) error { return fixture.ViaDo(db, rand.Text(), use) },
	"handler that skips after any error": func(db *gorm.DB, use func(*gorm.DB) error) error {
		return fixture.ViaDo(db, rand.Text(), func(tx *gorm.DB) error {
			_ = use(tx)
			return idempotency.ErrSkip
		})
	},
}

// loss loses the connection of a session, or returns the fault that does.
type loss func(t *testing.T, admin *gorm.DB, session int) faultproxy.Fault

var losses = map[string]loss{
	"cut before": func(*testing.T, *gorm.DB, int) faultproxy.Fault { return faultproxy.CutBefore },
	"cut after":  func(*testing.T, *gorm.DB, int) faultproxy.Fault { return faultproxy.CutAfter },
	"killed": func(t *testing.T, admin *gorm.DB, session int) faultproxy.Fault {
		fixture.KillSession(t, admin.WithContext(idempotency.WithoutScope(t.Context())), uint32(session))
		return faultproxy.None
	},
}

func TestConnectionLostInACallersTransactionIsTransient(t *testing.T) {
	t.Parallel()
	loseEachRequestOf(t, []string{"Do", "skip"}, "cut before")
}

// loseEachRequestOf makes each call twice in a transaction, and loses the connection at each request of the first in turn.
func loseEachRequestOf(t *testing.T, calls []string, lossName string) {
	t.Helper()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).InboxDSN(t)
		admin := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		fixture.RequireNoError(t, fixture.ViaDo(admin, storedEvent, fixture.NoopHandler))
		for mode, open := range fixture.FaultyOpeners.Of(t) {
			db, link := open(t, dsn)
			in, err := inbox.New(db, inbox.Config{})
			fixture.RequireNoError(t, err)
			for enclosing, enclose := range callersTransactions {
				for _, name := range calls {
					t.Run(fmt.Sprintf("%s/%s/%s", mode, enclosing, name), func(t *testing.T) {
						run := lossRun{admin: admin, link: link, lose: losses[lossName], call: joinedCalls[name], inbox: in}
						run.enclose = func(use func(*gorm.DB) error) error { return enclose(db, use) }
						request := int32(1)
						for run.loseAt(t, request) {
							request++
						}
					})
				}
			}
		}
		fixture.AssertOrderCount(t, admin, "lost", 0)
	}, testdb.Server)
}

type lossRun struct {
	admin   *gorm.DB
	link    fixture.FaultyLink
	lose    loss
	enclose func(use func(*gorm.DB) error) error
	call    joinedCall
	inbox   *inbox.Inbox
}

// loseAt loses the connection at a request of the call, and checks the errors. It returns false if the call has fewer requests.
func (r lossRun) loseAt(t *testing.T, request int32) bool {
	var requests atomic.Int32
	var lostAt atomic.Pointer[string]
	var first, next, forget, add error
	outer := r.enclose(func(tx *gorm.DB) error {
		session := fixture.SessionID(t, tx)
		r.link.Follow(func(query string) faultproxy.Fault {
			if query == faultproxy.Cancel || requests.Add(1) != request {
				return faultproxy.None
			}
			lostAt.Store(&query)
			return r.lose(t, r.admin, session)
		})
		first = r.call(tx, r.inbox)
		r.link.Follow(func(string) faultproxy.Fault { return faultproxy.None })
		if lostAt.Load() == nil {
			return errors.New("roll back")
		}
		next = r.call(tx, r.inbox)
		forget = joinedCalls["Forget"](tx, r.inbox)
		add = joinedCalls["Add"](tx, r.inbox)
		return first
	})
	if lostAt.Load() == nil {
		if request == 1 {
			t.Errorf("the call sent no request, and returned %v", first)
		}
		return false
	}
	results := map[string]error{"the call": first, "the next call": next, "a later Forget": forget, "a later Add": add, "the transaction": outer}
	for name, err := range results {
		if problem := problemWithLoss(err); problem != "" {
			t.Errorf("lost at request %d, %.40q: the error of %s %s: %v", request, *lostAt.Load(), name, problem, err)
		}
	}
	return true
}

// problemWithLoss returns what is wrong with the error for a lost connection, or "".
func problemWithLoss(err error) string {
	if !idempotency.Transient(err) {
		return "is not transient"
	}
	// A loop over events continues after these.
	for _, result := range []error{idempotency.ErrSkip, idempotency.ErrPermanent, idempotency.ErrDigestMismatch, idempotency.ErrKeyNotFound} {
		if errors.Is(err, result) {
			return fmt.Sprintf("matches %q", result)
		}
	}
	if decision := idempotency.Decide(err); decision == idempotency.Ack || decision == idempotency.DeadLetter {
		return "ends the retries"
	}
	for _, advice := range []string{"Commit", "check that", "handler's context", "an error before this call"} {
		if strings.Contains(err.Error(), advice) {
			return "blames the application"
		}
	}
	return ""
}

func TestTransactionThatItsCallerHasEndedIsNotTransient(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for name, end := range map[string]func(*gorm.DB) *gorm.DB{"Commit": (*gorm.DB).Commit, "Rollback": (*gorm.DB).Rollback} {
			tx := db.Begin()
			fixture.RequireNoError(t, fixture.ViaDo(tx, rand.Text(), fixture.NoopHandler))
			fixture.RequireNoError(t, end(tx).Error)
			for _, call := range []string{"Do", "Do", "DoBatch", "Replay", "Forget"} {
				if err := joinedCalls[call](tx, nil); err == nil || idempotency.Transient(err) {
					t.Errorf("%s after %s: got %v, want an error that is not transient", call, name, err)
				}
			}
		}
	})
}
