package gormtest_test

import (
	"context"
	"fmt"
	"net/http"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/fstest"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// toolOutcome is a test that collects what a tool of gormtest reports.
type toolOutcome struct {
	testing.TB

	// text has the failures.
	text     string
	log      string
	cleanups []func()
}

func (o *toolOutcome) Cleanup(cleanup func())            { o.cleanups = append(o.cleanups, cleanup) }
func (o *toolOutcome) Logf(format string, args ...any)   { o.log += fmt.Sprintf(format, args...) }
func (o *toolOutcome) Errorf(format string, args ...any) { o.text += fmt.Sprintf(format, args...) }

func (o *toolOutcome) Fatalf(format string, args ...any) {
	o.Errorf(format, args...)
	runtime.Goexit()
}

// runTool runs an application's test, including its cleanups.
func runTool(t *testing.T, test func(testing.TB)) *toolOutcome {
	outcome := &toolOutcome{TB: t}
	var running sync.WaitGroup
	running.Go(func() { test(outcome) })
	running.Wait()
	for _, cleanup := range slices.Backward(outcome.cleanups) {
		cleanup()
	}
	return outcome
}

// assertFailure checks that the tool failed the test with a message that matches want.
func (o *toolOutcome) assertFailure(t *testing.T, want string) {
	t.Helper()
	if !regexp.MustCompile("(?s)" + want).MatchString(o.text) {
		t.Errorf("got failure %q, want %q", o.text, want)
	}
}

func (o *toolOutcome) assertPassed(t *testing.T) {
	t.Helper()
	if o.text != "" {
		t.Errorf("got failure %q, want none", o.text)
	}
}

// assertLog checks that the tool passed, with a log that matches want.
func (o *toolOutcome) assertLog(t *testing.T, want string) {
	t.Helper()
	o.assertPassed(t)
	if !regexp.MustCompile("(?s)" + want).MatchString(o.log) {
		t.Errorf("got log %q, want %q", o.log, want)
	}
}

// handling returns a delivery that consists of one call.
func handling(handler func(tx *gorm.DB, event int) error) gormtest.Deliver {
	return func(_ context.Context, db *gorm.DB, event int) (any, error) {
		return idempotency.Do(db, "s", fmt.Sprint(event), nil, func(tx *gorm.DB) error { return handler(tx, event) })
	}
}

func runHammer(t *testing.T, db *gorm.DB, deliver gormtest.Deliver) *toolOutcome {
	return runTool(t, func(t testing.TB) {
		gormtest.Hammer(t, db, deliver, gormtest.WithEvents(3), gormtest.WithTimeout(fixture.LongTimeout))
	})
}

func TestHammerComparesEveryResponse(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		var deliveries atomic.Int32
		firstEnded := make(chan struct{})
		runHammer(t, fixture.OpenWallets(t, fixture.DBOptions{}), func(ctx context.Context, db *gorm.DB, event int) (any, error) {
			if event == 1 {
				switch deliveries.Add(1) {
				case 1:
					context.AfterFunc(ctx, func() { close(firstEnded) })
				case 2: // This duplicate waits in memory, and does not get the response.
					<-firstEnded
					return "", db.Exec("SELECT 1").Error
				}
			}
			return "thanks", fixture.ViaDo(db, fmt.Sprint(event), atomicAdd)
		}).assertFailure(t, "a duplicate of event 1 got a different response")
	})
}

func TestHammerNamesASkippedEvent(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		runHammer(t, fixture.OpenWallets(t, fixture.DBOptions{}), func(_ context.Context, db *gorm.DB, event int) (any, error) {
			if event == 2 {
				return "ignored", nil
			}
			return "thanks", fixture.ViaDo(db, fmt.Sprint(event), atomicAdd)
		}).assertFailure(t, "share an idempotency key .events: 3, keys: 2., or some events were skipped.*seed")
	})
}

func TestToolsLogThatTheySawNoStatement(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenWallets(t, fixture.DBOptions{})
		onOuterHandle := func(*gorm.DB) error { return atomicAdd(db) }

		runTool(t, func(t testing.TB) { gormtest.RequireSingleConn(t, db, atomicAdd) }).assertLog(t, "^$")
		runTool(t, func(t testing.TB) { gormtest.RequireSingleConn(t, db, onOuterHandle) }).assertLog(t, "RequireSingleConn saw no statement")

		runTool(t, func(t testing.TB) { fixture.RequireNoError(t, atomicAdd(gormtest.Record(t, db).DB())) }).assertLog(t, "^$")
		runTool(t, func(t testing.TB) {
			recorder := gormtest.Record(t, db)
			fixture.RequireNoError(t, onOuterHandle(recorder.DB()))
			fixture.RequireNoError(t, callThrough(recorder))
		}).assertLog(t, "Record saw no statement")
	})
}

// callThrough makes an HTTP call with a recorder's transport. It uses no network.
func callThrough(recorder *gormtest.Recorder) error {
	client := http.Client{Transport: recorder.Transport(http.NewFileTransportFS(fstest.MapFS{}))}
	response, err := client.Get("http://mail.example/send")
	if err != nil {
		return err
	}
	return response.Body.Close()
}

// The library ends its own transactions on another goroutine, so that it can stop waiting for them.
func TestRecorderNamesTheCallerOfTheLibrarysOwnTransactions(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireProcessed(t, db, "e")
		recorder := gormtest.Record(t, db)
		_, err := idempotency.Lookup(t.Context(), recorder.DB(), "s", "e")
		fixture.RequireNoError(t, err)
		fixture.RequireNoError(t, idempotency.Forget(t.Context(), recorder.DB(), "s", "e"))
		for _, statement := range recorder.Statements() {
			if !strings.Contains(statement.Caller, "gormtest_test.go:") {
				t.Errorf("%s: got the caller %q, want a line of this test", statement.Text, statement.Caller)
			}
		}
	})
}
