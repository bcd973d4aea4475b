package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

// doctor exits with status 2 if it has findings.
func TestDoctor(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		runSteps(t, testdb.Of(t).DSN(t), []step{
			{durableCommits(t) + keys(t, "shop", 40), "doctor --retention 90d", 0, "about 20 keys, 0 expired more than a day ago\nFindings: 0\n"},
			{"", "doctor --retention 30d --source shop=60d/30d", 0, ""},
			{"", "doctor --retention 30d", 2, "Findings: 1\n\nWARNING  overdue-keys\n|\nFix: |Sweeper.Run"},
			{"", "doctor --retention 30d --json", 2, `"check": "overdue-keys"|"overdue_keys": 20`},
			{"", "doctor --retention 30d --table missing", 2, "missing: missing or unusable|CRITICAL  schema"},
		})
	})
}

// If the role cannot see how long a key has been held, doctor reports the check as skipped.
func TestDoctorWithoutStatsPrivilege(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		role := fmt.Sprint("reader_", os.Getpid()) // Roles are shared by the whole server.
		testsql.Exec(t, dsn, "CREATE ROLE "+role+"; GRANT SELECT ON idempotency_keys TO "+role)
		t.Cleanup(func() { testsql.Exec(t, dsn, "DROP OWNED BY "+role+"; DROP ROLE "+role) })
		holdTransaction(t, dsn, keys(t, "shop", 1))
		runSteps(t, dsn+"&role="+role, []step{{"", "doctor --retention 30d", 0, "Findings: 0|NOT CHECKED  long-holder|pg_read_all_stats"}})
	}, testdb.PostgreSQL)
}

// Invalid input is rejected with an error that names it. An unrelated table is not modified.
func TestBadInput(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		const unrelatedTable = "CREATE TABLE orders (source text, event_id text, claimed_at timestamp)"
		wrongColumns := perDatabase(t, "orders cannot be used", "Unknown column", "no such column")
		steps := []step{{unrelatedTable, "stats --table orders", 2, wrongColumns}}
		for _, bad := range [][2]string{
			{"nonsense", "unknown command|idempotency --help"},
			{"migrate nonsense", "unknown command|idempotency migrate --help"},
			{"stats --nonsense", "unknown flag"},
			{"show", "show requires an event ID|idempotency show --help"},
			{"show shop " + strings.Repeat("x", 1025), "invalid key"},
			{"stats --table a;b", "--table: "},
			{"retain", `"retention", "source" not set|idempotency retain --help`},
			{"migrate export", "the goose directory"},
			{"sweep --interval 10", "--interval|10 has no unit"},
			{"sweep --pause -1s", "--pause|must not be negative"},
			{"sweep --retention 0d", "greater than zero"},
			{"sweep --retention -1h", "must not be negative"},
			{"sweep --retention 30", "30 has no unit"},
			{"sweep --retention 99999999999d", "too long"},
			{"sweep --retention 30d --source stripe", "--source"},
			{"sweep --retention 30d --source stripe=0d", "greater than zero"},
			{"sweep --retention 30d --source stripe=30d/30d", "retry horizon"},
			{"migrate up --partitions 4", perDatabase(t, "exists without partitions", "requires PostgreSQL", "requires PostgreSQL")},
		} {
			steps = append(steps, step{"", bad[0], 1, bad[1]})
		}
		runSteps(t, dsn, steps)
	})
}

// An error about a DSN omits its password.
func TestBadDSN(t *testing.T) {
	t.Parallel()
	closed := closedAddress(t)
	for name, want := range map[string]string{
		"postgres://" + closed + "/34secret@localhost/db":   "invalid PostgreSQL DSN", // The user and password parse as host and port.
		"postgres://someone:secret@" + closed + "/db":       "connection refused",
		"mysql://someone:secret@" + closed + "/db":          "connection refused",
		"postgress://someone:secret@" + closed + "/shop.db": "unknown URL scheme",
		"app:secret@" + closed + "/shop":                    "user:password@tcp(host:3306)/database. For SQLite, use sqlite:PATH",
		"someone:secret@(" + closed + ")/db":                "connection refused",
		` "postgres://someone:secret@` + closed + `/db" `:   "connection refused",
		"'someone:secret@tcp(" + closed + ")/db'":           "connection refused",
		"someone:secret@tcp(" + closed + ")/db?tls=secret":  "tls must be",
		`""`:     "invalid DSN",
		"secret": "or the path of an existing SQLite file",
		"":       "--dsn is empty",
	} {
		var out bytes.Buffer
		status := run(t.Context(), []string{"stats", "--dsn", name}, &out, &out)
		if status != 1 || !strings.Contains(out.String(), want) || strings.Contains(out.String(), "secret") {
			t.Errorf("%q: got status %d, want 1 and %q\n%s", name, status, want, &out)
		}
	}
}

func TestConnectionErrorStartsWithTheCause(t *testing.T) {
	t.Parallel()
	config, err := pgx.ParseConfig(gormtest.DSN(t))
	if err != nil {
		t.Fatal(err)
	}
	missing := fmt.Sprintf("host='%s' port=%d user='%s' password='%s' dbname=missing sslmode=prefer",
		config.Host, config.Port, config.User, config.Password)
	runLookups(t, missing, []lookupCase{{args: words("stats"), status: 1, want: words("3D000"), unwanted: words("TLS")}})
}

// closedAddress returns a loopback address that rejects connections until the test ends. It is the client side of an
// open connection, so no other test can start listening on its port.
func closedAddress(t *testing.T) string {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = listener.Close() })
	conn, err := net.Dial("tcp", listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	return conn.LocalAddr().String()
}

// fullDisk is a writer that always fails.
type fullDisk struct{}

func (fullDisk) Write([]byte) (int, error) { return 0, errors.New("no space left") }

// The exit status is not 0 if the output was lost or the command was interrupted, because scripts rely on it.
func TestExitStatusAfterWriteErrorOrInterrupt(t *testing.T) {
	t.Parallel()
	args := []string{"stats", "--dsn", gormtest.DSN(t)}
	var errs bytes.Buffer
	if status := run(t.Context(), args, fullDisk{}, &errs); status != exitFailed || !strings.Contains(errs.String(), "no space left") {
		t.Errorf("got status %d, want 1 and the write error\n%s", status, &errs)
	}
	interrupted, cancel := context.WithCancel(t.Context())
	cancel()
	if status := run(interrupted, args, &errs, &errs); status != exitInterrupted {
		t.Errorf("got status %d, want 130\n%s", status, &errs)
	}
}

func TestVersionCommandMatchesTheFlag(t *testing.T) {
	t.Parallel()
	for _, arg := range []string{"version", "--version"} {
		var out bytes.Buffer
		status := run(t.Context(), []string{arg}, &out, &out)
		if want := "idempotency version " + version() + "\n"; status != 0 || out.String() != want {
			t.Errorf("%s: got status %d and %q, want 0 and %q", arg, status, &out, want)
		}
	}
}

func TestUsageErrorsOmitPasswords(t *testing.T) {
	t.Parallel()
	for _, args := range [][]string{
		{"postgres://app:secret@db.invalid/shop"},
		{"migrate", "up", `app:"secret"@tcp(db.invalid)/shop`},
		{"migrate", "host=db.invalid password=secret", "up"},
		{"stats", "-dsn=postgres://app:secret@db.invalid/shop"},
	} {
		var out bytes.Buffer
		status := run(t.Context(), args, &out, &out)
		if status != exitFailed || strings.Contains(out.String(), "secret") || !strings.Contains(out.String(), "use --dsn") {
			t.Errorf("%q: got status %d, want 1, a hint and no password\n%s", args, status, &out)
		}
	}
}

func TestDSNWithQuotesAndClientParameters(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		testsql.Exec(t, dsn, durableCommits(t)+expiringKeys(t, "shop", 3, 7))
		steps := stepsFor(slices.Concat(readingCommands, writingCommands), 0, "")
		const postgresParameters = "&binary_parameters=yes&pool_max_conns=10&TimeZone=Asia/Shanghai"
		typed := perDatabase(t, dsn+postgresParameters, strings.Replace(dsn, "@tcp(", "@(", 1), dsn)
		runSteps(t, ` "`+typed+`"`+"\r\n", steps)
	})
}
