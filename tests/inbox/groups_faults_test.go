package inbox_test

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// observing returns a process with the dialector of a, and the kinds of its observations, each after its event's ID.
func (a *app) observing(config inbox.Config) (*app, *list[string]) {
	a.t.Helper()
	var observed list[string]
	plugin := idempotency.Config{Observe: func(_ context.Context, o idempotency.Observation) { observed.add(o.EventID + " " + string(o.Kind)) }}
	return a.another(setup{plugin: plugin, inbox: config, dialector: func(string) gorm.Dialector { return a.db.Dialector }}), &observed
}

// memberFault is something that goes wrong for the message "bad".
type memberFault struct {
	// step is the shared statement that meets the fault.
	step string

	// schema runs first. held runs before the step, in a transaction that stays open.
	schema string
	held   string

	wantWarnings int
}

const lockBadMessage = `SELECT FROM idempotency_keys_inbox WHERE event_id = 'bad' FOR UPDATE`

var memberFaults = map[string]memberFault{
	"locked at the reservation": {step: sharedReservation, held: lockBadMessage},
	"locked at the completion":  {step: sharedCompletion, held: lockBadMessage},
	"locked dead letter": {
		step: sharedCompletion,
		schema: `INSERT INTO idempotency_keys_inbox (event_id, source, body_hash, running, attempts, pauses, received_at, failed_at, last_error, header, body)
			VALUES ('bad', 'jobs', '', false, 1, 0, now(), now(), '', '', '')`,
		held: `SELECT FROM idempotency_keys_inbox WHERE run_at IS NULL FOR UPDATE`,
	},
	"rejected reservation": {
		step:         sharedReservation,
		schema:       `ALTER TABLE idempotency_keys_inbox ADD CHECK (event_id <> 'bad' OR NOT running)`,
		wantWarnings: 1,
	},
	"rejected key": {
		step:         sharedCompletion,
		schema:       `ALTER TABLE idempotency_keys ADD CHECK (event_id <> 'bad')`,
		wantWarnings: 1,
	},
	"key rejected at the commit": {
		step: sharedCompletion,
		schema: `CREATE FUNCTION reject() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''rejected''; END';
			CREATE CONSTRAINT TRIGGER reject AFTER INSERT ON idempotency_keys INITIALLY DEFERRED
			FOR EACH ROW WHEN (NEW.event_id = 'bad') EXECUTE FUNCTION reject()`,
		wantWarnings: 1,
	},
	"key held without an advisory lock": {
		step:         sharedCompletion,
		held:         `INSERT INTO idempotency_keys (source, event_id, payload_digest) VALUES ('jobs', 'bad', '')`,
		wantWarnings: 1,
	},
}

func TestMembersOfAGroupAreIndependent(t *testing.T) {
	t.Parallel()
	for name, fault := range memberFaults {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T) {
				eventually(t, "the message has shared its statement", func() bool { return runWithBadMember(t, fault) })
			}, testdb.PostgreSQL)
		})
	}
}

// runWithBadMember checks that the other messages succeed at their first attempt. Which of them form a group is up to Go's
// scheduler, so it reports whether the bad one had company.
func runWithBadMember(t *testing.T, fault memberFault) bool {
	t.Helper()
	good := strings.Fields("a b c d e f g h")
	a := newApp(t, setup{})
	recorded, recorder := a.recording(inbox.Config{})
	worker, observed := recorded.observing(inbox.Config{Workers: len(good) + 1, MaxAttempts: 1})
	together := newGate(t)
	called := worker.handleCalls(func(context.Context, inbox.Message) { together.pass() })
	a.add(slices.Concat(good[:4], []string{"bad"}, good[4:])...)
	a.exec(cmp.Or(fault.schema, "SELECT"))

	holder := a.db.Begin()
	defer holder.Rollback()
	hold := func() { requireNoError(t, holder.Exec(cmp.Or(fault.held, "SELECT")).Error) }
	if fault.step == sharedReservation {
		hold()
	}
	stop := worker.start()
	if fault.step == sharedCompletion {
		eventually(t, "all calls are running", func() bool { return len(together.arrived) > len(good) })
		hold()
	}
	together.open()
	eventually(t, "the others have their keys", func() bool { return a.count("idempotency_keys") >= int64(len(good)) })
	a.requireKeys(good...)
	holder.Rollback()
	requireNoError(t, stop())

	withoutBad := func(l *list[string]) []string {
		return slices.DeleteFunc(l.all(), func(text string) bool { return strings.HasPrefix(text, "bad") })
	}
	var executed []string
	for _, id := range good {
		executed = append(executed, id+" executed")
	}
	requireEachOnce(t, "calls", withoutBad(called), good)
	requireEachOnce(t, "observations", withoutBad(observed), executed)

	hadCompany := slices.ContainsFunc(recorder.queries.all(), func(s statement) bool {
		members := fmt.Sprint(s.args)
		return strings.Contains(s.query, fault.step) && strings.Contains(members, `"bad"`) && strings.Contains(members, "},{")
	})
	if hadCompany {
		worker.requireLogged(groupWarning, fault.wantWarnings)
	}
	return hadCompany
}

func TestPanicAndDeadlineConcernOnlyTheirMessage(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{Workers: 8, MaxAttempts: 1}, plugin: idempotency.Config{
			Trace: func(ctx context.Context, call idempotency.Call) (context.Context, func(error)) {
				if !strings.HasPrefix(call.EventID, "hasty") {
					return ctx, nil
				}
				ctx, cancel := context.WithTimeout(ctx, 200*time.Microsecond)
				return ctx, func(error) { cancel() }
			},
		}})
		var succeeded list[string]
		a.handleCalls(func(_ context.Context, m inbox.Message) {
			if !strings.HasPrefix(m.ID, "good") {
				panic("in the call")
			}
			succeeded.add(m.ID)
		})
		var good []string
		for n := range 12 {
			good = append(good, fmt.Sprint("good", n))
			a.add(fmt.Sprint("hasty", n), good[n], fmt.Sprint("panics", n))
		}
		a.start()
		eventually(t, "the others have their keys", func() bool { return a.count("idempotency_keys") >= int64(len(good)) })
		a.requireKeys(good...)
		requireEachOnce(t, "successful calls", succeeded.all(), good)
	}, testdb.PostgreSQL)
}

func TestKeyClaimedDuringACallKeepsItsMessage(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		holder := a.db.Begin()
		defer holder.Rollback()
		rivals := map[string]*gorm.DB{"committed": a.db, "open": holder}
		worker, observed := a.observing(inbox.Config{})
		worker.handleCalls(func(_ context.Context, m inbox.Message) {
			if err := processEvent(rivals[m.ID], jobs, m.ID); err != nil {
				t.Error(err)
			}
		}, idempotency.WithWait(0))
		a.add("committed", "open")
		worker.runOnce()
		requireList(t, "observations", observed, "committed mismatch", "open in_flight")
		a.requireCounts(1, 1)
		worker.requireLogged(groupWarning, 0)
	}, testdb.PostgreSQL)
}

// The trigger pauses the statement that completes the message, after it has taken its snapshot and before it locks the
// row. The test updates the row during that pause.
func TestMessageThatChangesDuringItsCompletionIsExecuted(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.exec(`CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN LOCK orders; RETURN NULL; END';
			CREATE TRIGGER pause BEFORE DELETE ON idempotency_keys_inbox EXECUTE FUNCTION pause()`)
		holder := a.db.Begin()
		defer holder.Rollback()
		requireNoError(t, holder.Exec("LOCK orders").Error)
		worker, observed := a.observing(inbox.Config{})
		worker.handleCalls(nil)
		a.add("a")
		finished := inBackground(func() error { return worker.RunOnce(t.Context()) })
		a.waitUntilBlockedBy(holder)
		a.makeDue()
		holder.Rollback()
		requireNoError(t, receive(t, finished))
		requireList(t, "observations", observed, "a executed")
		a.requireEmpty()
	}, testdb.PostgreSQL)
}

func (a *app) waitUntilBlockedBy(tx *gorm.DB) {
	a.t.Helper()
	var pid int
	requireNoError(a.t, tx.Raw("SELECT pg_backend_pid()").Scan(&pid).Error)
	a.waitForCondition("count(*) > 0 FROM pg_stat_activity WHERE ? = ANY (pg_blocking_pids(pid))", pid)
}

func TestLostSharedStatementCostsNoAttemptOrCall(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for fault, wantKind := range map[faultproxy.Fault]idempotency.Kind{
			faultproxy.CutBefore: idempotency.Executed,
			faultproxy.CutAfter:  idempotency.OutcomeUnknown,
		} {
			a := newApp(t, setup{})
			faulty, link := a.overFaultyLink(inbox.Config{})
			worker, observed := faulty.observing(inbox.Config{Workers: 8, MaxAttempts: 1, Timeout: time.Hour})
			called := worker.handleCalls(func(_ context.Context, m inbox.Message) {
				var attempts int
				a.db.Raw("SELECT attempts FROM idempotency_keys_inbox WHERE event_id = ?", m.ID).Scan(&attempts)
				if attempts != 1 {
					t.Errorf("message %s has used %d attempts, want 1", m.ID, attempts)
				}
			})
			var releases atomic.Int64
			link.Follow(func(query string) faultproxy.Fault {
				switch {
				case strings.Contains(query, anyShared), strings.Contains(query, sharedReservation):
					return fault
				case strings.Contains(query, "attempts - 1") && releases.Add(1) <= 3:
					return faultproxy.CutBefore
				}
				return faultproxy.None
			})
			ids := a.addBacklog(12)
			stop := worker.start()
			a.waitUntilNonePending()
			requireNoError(t, stop())

			a.requireKeys(ids...)
			requireEachOnce(t, "calls", called.all(), ids)
			requireEqual(t, "observations of kind "+string(wantKind), strings.Count(fmt.Sprint(observed.all()), string(wantKind)), len(ids))
			worker.requireLogged(groupWarning, 1)
		}
	}, testdb.PostgreSQL)
}

func TestReservationThatCommitsAfterItsErrorCostsNoAttempt(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		late := a.db.Begin()
		defer late.Rollback()
		sent := make(chan struct{}, 1)
		worker, recorder := a.recording(inbox.Config{MaxAttempts: 1, Timeout: time.Hour})
		recorder.beforeQuery = func(s statement) error {
			if !strings.Contains(s.query, sharedReservation) {
				return nil
			}
			defer func() { sent <- struct{}{} }()
			return s.runWithLostReply(late)
		}
		worker.Handle(jobs, storeMessage)
		a.add("a")
		finished := inBackground(func() error { return worker.RunOnce(t.Context()) })
		receive(t, sent)
		a.waitUntilBlockedBy(late)
		requireNoError(t, late.Commit().Error)
		requireNoError(t, receive(t, finished))
		a.requireOrders("a")
	}, testdb.PostgreSQL)
}

// The completion holds the key until the message's own claim has found it in flight, which takes two INSERTs.
func TestCallWithoutAWaitOutlastsItsCancelledCompletion(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		late := a.db.Begin()
		defer late.Rollback()
		worker, recorder := a.recording(inbox.Config{})
		var claims atomic.Int64
		recorder.beforeQuery = func(s statement) error {
			if strings.Contains(s.query, sharedCompletion) {
				return s.runWithLostReply(late)
			}
			if strings.HasPrefix(s.query, "INSERT") && claims.Add(1) == 3 {
				late.Rollback()
			}
			return nil
		}
		worker.handleCalls(nil, idempotency.WithWait(0))
		a.add("a")
		worker.runOnce()
		a.requireKeys("a")
	}, testdb.PostgreSQL)
}

func (s statement) runWithLostReply(tx *gorm.DB) error {
	_, err := tx.Statement.ConnPool.ExecContext(tx.Statement.Context, s.query, s.args...)
	return cmp.Or(err, io.ErrUnexpectedEOF)
}

func TestShutdownDoesNotWaitForALostReservation(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		worker, link := a.overFaultyLink(inbox.Config{ShutdownTimeout: time.Hour})
		var reservations atomic.Int64
		link.Follow(func(query string) faultproxy.Fault {
			if strings.Contains(query, "attempts + 1") {
				reservations.Add(1)
				return faultproxy.CutBefore
			}
			return faultproxy.None
		})
		worker.Handle(jobs, storeMessage)
		a.add("a")
		stop := worker.start()
		eventually(t, "the shared and the single reservation have failed", func() bool { return reservations.Load() >= 2 })
		requireNoError(t, stop())
		a.requireCounts(1, 0)
	}, testdb.PostgreSQL)
}

func TestTimeoutAfterABlockedCompletionCostsNoAttempt(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{Timeout: 4 * time.Second, MaxAttempts: 1}})
		holder := a.db.Begin()
		defer holder.Rollback()
		requireNoError(t, holder.Exec("LOCK idempotency_keys IN SHARE MODE").Error)
		a.handleCalls(nil)
		a.add("a")
		a.runOnce()
		a.requireCounts(1, 0)
		a.requireLogged("(no reply within 1s)", 1)
	}, testdb.PostgreSQL)
}

func TestEachKindOfFailedGroupIsLoggedOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		worker, recorder := a.recording(inbox.Config{})
		recorder.beforeQuery = func(s statement) error {
			if strings.Contains(s.query, sharedReservation) {
				return io.ErrUnexpectedEOF
			}
			return nil
		}
		worker.handleCalls(nil)
		a.add("a", "b")
		worker.runOnce()
		worker.requireLogged(groupWarning, 1)

		recorder.beforeQuery = func(s statement) error {
			if strings.Contains(s.query, sharedCompletion) {
				return context.DeadlineExceeded
			}
			return nil
		}
		a.add("c", "d")
		worker.runOnce()
		worker.requireLogged(groupWarning, 2)
		a.requireKeys("a", "b", "c", "d")
	}, testdb.PostgreSQL)
}
