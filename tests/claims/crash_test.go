//go:build unix

package claims

import (
	"bufio"
	"fmt"
	"io"
	"os"
	osexec "os/exec"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// These environment variables mark a test process as a child, and pass it the database and the role to play.
const (
	childDSNEnv  = "IDEMPOTENCY_TEST_CHILD_DSN"
	childRoleEnv = "IDEMPOTENCY_TEST_CHILD_ROLE"
)

// childProcess is a subprocess that reruns one test of this binary.
type childProcess struct {
	t       *testing.T
	command *osexec.Cmd
	stdin   io.Writer
	stdout  *bufio.Scanner
}

// spawnChild reruns the current test in a subprocess with the given role.
func spawnChild(t *testing.T, dsn, role string) *childProcess {
	t.Helper()
	test, _, _ := strings.Cut(t.Name(), "/")
	command := osexec.Command(os.Args[0], "-test.run=^"+test+"$", "-test.count=1", "-test.timeout=2m")
	command.Env = append(os.Environ(), childDSNEnv+"="+dsn, childRoleEnv+"="+role, "IDEMPOTENCY_TEST_DATABASES="+testdb.Of(t).Name)
	command.Stderr = os.Stderr
	stdin, err := command.StdinPipe()
	fixture.RequireNoError(t, err)
	stdout, err := command.StdoutPipe()
	fixture.RequireNoError(t, err)
	fixture.RequireNoError(t, command.Start())
	t.Cleanup(func() {
		_ = command.Process.Kill()
		_ = command.Wait()
	})
	return &childProcess{t: t, command: command, stdin: stdin, stdout: bufio.NewScanner(stdout)}
}

// reportToParent sends a line to the parent. It adds a prefix, because the test framework writes to the same pipe.
func reportToParent(line string) { fmt.Printf("\nchild: %s\n", line) }

// readLine waits for the next line that the child sends with reportToParent.
func (c *childProcess) readLine() string {
	c.t.Helper()
	for c.stdout.Scan() {
		if line, ok := strings.CutPrefix(c.stdout.Text(), "child: "); ok {
			return line
		}
	}
	c.t.Fatal("the child process exited unexpectedly")
	return ""
}

func (c *childProcess) signal(signal syscall.Signal) {
	c.t.Helper()
	fixture.RequireNoError(c.t, c.command.Process.Signal(signal))
}

// Fifty goroutines in each of four processes deliver one event with a slow handler. The handler runs once, and every
// waiting caller receives its response.
func TestFourProcessesDeliverOneEvent(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		if dsn := os.Getenv(childDSNEnv); dsn != "" {
			db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
			reportToParent("ready")
			_, _ = bufio.NewReader(os.Stdin).ReadString('\n')
			var runs atomic.Int32
			var callers sync.WaitGroup
			for range 50 {
				callers.Go(func() {
					result, err := idempotency.Do(db, "s", "evt", nil, func(tx *gorm.DB) error {
						runs.Add(1)
						time.Sleep(300 * time.Millisecond) // Lets the duplicates arrive. Correctness does not depend on it.
						return fixture.PlaceOrder("evt")(tx)
					}, idempotency.WithWait(fixture.LongTimeout))
					if err != nil || string(result.Body) != `{"order":"evt"}` {
						reportToParent(fmt.Sprintf("%+v, %v", result, err))
					}
				})
			}
			callers.Wait()
			reportToParent(fmt.Sprint(runs.Load()))
			return
		}
		dsn := testdb.Of(t).DSN(t)
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		var children [4]*childProcess
		for i := range children {
			children[i] = spawnChild(t, dsn, "")
			children[i].readLine()
		}
		for _, c := range children {
			_, err := io.WriteString(c.stdin, "go\n")
			fixture.RequireNoError(t, err)
		}
		var runs []string
		for _, c := range children {
			runs = append(runs, c.readLine())
		}
		if text := strings.Join(runs, " "); strings.Trim(text, "0 ") != "1" {
			t.Errorf("got handler runs per process %s, want 1 in total", text)
		}
		fixture.AssertOrderCount(t, db, "evt", 1)
	})
}

// Killing a process in its handler, while it stores the response, or before or during COMMIT does not leave the key
// locked. The next delivery runs its handler, or replays the response if the server completed the commit.
func TestKilledProcessLeavesNoKeyStuck(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		role := os.Getenv(childRoleEnv)
		if dsn := os.Getenv(childDSNEnv); dsn != "" {
			db := fixture.OpenDB(t, fixture.DBOptions{
				Dialector: fixture.UnpipelinedDialector(t, dsn),
				GORM: gorm.Config{Logger: fixture.StepLogger{
					Interface: logger.Discard,
					AfterStep: func(step string) {
						if step == role {
							reportToParent("reached")
							select {} // Blocks until the parent kills this process.
						}
					},
				}},
			})
			_, err := idempotency.Do(db, "s", role, nil, fixture.PlaceOrder(role))
			t.Fatalf("the child was not killed; Do returned %v", err)
		}
		for role, serverWaits := range map[string]bool{
			"claim":             false,
			"order":             false,
			"complete":          false,
			"in the completion": true,
			"in the commit":     true,
		} {
			if serverWaits && !testdb.Of(t).Has(testdb.PostgreSQL) {
				continue // Pausing the server takes advisory locks and a deferred trigger.
			}
			t.Run(role, func(t *testing.T) {
				dsn := testdb.Of(t).DSN(t)
				db := fixture.OpenDB(t, fixture.DBOptions{DSN: fixture.WithShortBusyTimeout(dsn)})
				const lock = 4711
				gate := db.Begin()
				defer gate.Rollback()
				if serverWaits {
					fixture.MustExec(t, db, fmt.Sprintf(`CREATE FUNCTION stop() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
					PERFORM pg_advisory_xact_lock_shared(%d); RETURN NEW; END $$`, lock))
					fixture.MustExec(t, db, `CREATE TRIGGER completion BEFORE UPDATE ON idempotency_keys FOR EACH ROW
					WHEN (NEW.event_id = 'in the completion') EXECUTE FUNCTION stop()`)
					fixture.MustExec(t, db, `CREATE CONSTRAINT TRIGGER at_commit AFTER INSERT ON idempotency_keys DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
					WHEN (NEW.event_id = 'in the commit') EXECUTE FUNCTION stop()`)
					fixture.MustExec(t, gate, "SELECT pg_advisory_xact_lock(?)", lock)
				}

				c := spawnChild(t, dsn, role)
				if serverWaits {
					fixture.Eventually(t, "the server waits", func() bool {
						return fixture.QueryValue[bool](t, db, "SELECT EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND objid = ? AND NOT granted)", lock)
					})
				} else {
					c.readLine()
				}
				_, err := idempotency.Do(db, "s", role, nil, fixture.MustNotRun(t), idempotency.WithWait(0))
				fixture.RequireHeldElsewhere(t, err)
				c.signal(syscall.SIGKILL)
				fixture.RequireNoError(t, gate.Commit().Error)
				result, err := idempotency.Do(db, "s", role, nil, fixture.PlaceOrder(role), idempotency.WithWait(fixture.LongTimeout))
				if err != nil || result.Replayed != (role == "in the commit") {
					t.Errorf("got %+v, %v; want a replay only if the child was killed in the commit", result, err)
				}
				fixture.AssertOrderCount(t, db, role, 1)
			})
		}
	})
}
