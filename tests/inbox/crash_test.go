package inbox_test

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

const (
	// workerDSNVariable marks a test process as a worker that is going to crash, and passes it the database.
	workerDSNVariable = "IDEMPOTENCY_TEST_WORKER_DSN"

	crashStatus = 42
)

// becomeWorker runs the messages that are due if this process was started by crashWorker. handle must exit the process.
func becomeWorker(t *testing.T, handle func(*gorm.DB, inbox.Message) error) {
	t.Helper()
	dsn := os.Getenv(workerDSNVariable)
	if dsn == "" {
		return
	}
	a := connect(t, dsn, setup{})
	a.Handle(jobs, handle)
	a.runOnce()
	t.Fatal("the worker did not crash")
}

// crashWorker reruns the current test in a subprocess, and waits until it has crashed.
func (a *app) crashWorker() {
	a.t.Helper()
	test, _, _ := strings.Cut(a.t.Name(), "/")
	command := exec.CommandContext(a.t.Context(), os.Args[0], "-test.run=^"+test+"$", "-test.timeout=2m")
	command.Env = append(os.Environ(), workerDSNVariable+"="+a.dsn, "IDEMPOTENCY_TEST_DATABASES="+testdb.Of(a.t).Name)
	output, err := command.CombinedOutput()
	if command.ProcessState.ExitCode() != crashStatus {
		a.t.Fatalf("got %v, want exit status %d:\n%s", err, crashStatus, output)
	}
}

func TestCrashAfterTheWriteIsRetried(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		becomeWorker(t, func(tx *gorm.DB, m inbox.Message) error {
			defer os.Exit(crashStatus)
			return storeMessage(tx, m)
		})
		a := newApp(t, setup{})
		var attempts list[int]
		a.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error {
			attempts.add(m.Attempt)
			a.requireLogged(`event "a" of source "jobs" starts attempt 2 of 3; the last attempt did not finish`, 1)
			return storeMessage(tx, m)
		})
		a.add("a")
		a.crashWorker()
		a.runOnce() // The message is still reserved.
		a.requireOrders()
		a.requireCounts(1, 0)

		a.drain()
		requireList(t, "attempts", &attempts, 2)
		a.requireOrders("a")
		a.requireEmpty()
	})
}

func TestCrashAfterTheCommitLeavesNoMessage(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		becomeWorker(t, func(tx *gorm.DB, m inbox.Message) error {
			return errors.Join(storeMessage(tx, m), idempotency.AfterCommit(tx, func(context.Context) { os.Exit(crashStatus) }))
		})
		a := newApp(t, setup{})
		a.add("a")
		a.crashWorker()
		a.requireOrders("a")
		a.requireEmpty()
	})
}

func TestMessageThatCrashesItsProcessBecomesADeadLetter(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		becomeWorker(t, func(tx *gorm.DB, m inbox.Message) error {
			if m.ID == "poison" {
				os.Exit(crashStatus)
			}
			return storeMessage(tx, m)
		})
		a := newApp(t, setup{})
		a.add("before", "poison", "after")
		for range 3 {
			a.crashWorker()
			eventually(t, "the server has released the key", func() bool {
				_, err := idempotency.Replay(a.db, jobs, "poison", nil)
				return errors.Is(err, idempotency.ErrKeyNotFound)
			})
			a.makeDue()
		}
		a.Handle(jobs, storeMessage)
		a.runOnce()
		a.requireOrders("before", "after")
		letter := a.onlyDeadLetter()
		requireEqual(t, "attempts", letter.Attempts, 3)
		requireEqual(t, "body", string(letter.Body), string(job("poison").Body))
		requireContains(t, letter.LastError, "did not finish")
	})
}

// After a crash it is unknown which of the running messages caused it. If they also had their last attempts together,
// all of them would become dead letters.
func TestLastAttemptAfterACrashRunsAlone(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{Workers: 4, PollInterval: frequently}})
		var running atomic.Int64
		a.HandleExternal(jobs, func(_ context.Context, _ string, m inbox.Message) (func(*gorm.DB) error, error) {
			atStart := running.Add(1)
			defer running.Add(-1)
			time.Sleep(30 * time.Millisecond) // This is the handler's work.
			if most := max(atStart, running.Load()); m.Attempt > 1 && most > 1 {
				t.Errorf("%s ran with %d others", m.ID, most-1)
			}
			return func(tx *gorm.DB) error { return storeMessage(tx, m) }, nil
		})
		ids := []string{"new 1", "crashed 1", "crashed 2", "new 2", "crashed 3", "new 3"}
		a.add(ids...)
		a.exec("UPDATE idempotency_keys_inbox SET running = TRUE, attempts = 2 WHERE event_id LIKE 'crashed%'")
		a.start()
		a.waitUntilNonePending()
		a.requireOrders(ids...)
	})
}

// outlastReservation starts a worker for the job "a", and ends its reservation during the external call. finish lets
// that call return outcome, and waits for the worker.
func (a *app) outlastReservation(outcome error) (finish func()) {
	a.t.Helper()
	frozen := newGate(a.t)
	a.HandleExternal(jobs, func(_ context.Context, _ string, m inbox.Message) (func(*gorm.DB) error, error) {
		frozen.pass()
		return func(tx *gorm.DB) error { return storeMessage(tx, m) }, outcome
	})
	a.add("a")
	result := inBackground(func() error { return a.RunOnce(a.t.Context()) })
	receive(a.t, frozen.arrived)
	a.makeDue()
	return func() {
		frozen.open()
		requireNoError(a.t, receive(a.t, result))
	}
}

func TestWorkerThatOutlastsItsReservationDoesNotWriteAgain(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		finish := a.outlastReservation(nil)
		other := a.another(setup{})
		other.Handle(jobs, storeMessage)
		other.runOnce()
		a.requireOrders("a")

		finish()
		a.requireOrders("a")
		a.requireEmpty()
	})
}

func TestWorkerThatOutlastsItsReservationCannotOverwriteANewerResult(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		finish := a.outlastReservation(idempotency.Permanent(errHandler))
		other := a.another(setup{})
		other.Handle(jobs, failAfterWrite)
		other.runOnce()

		finish()
		a.requireCounts(1, 0)
	})
}
