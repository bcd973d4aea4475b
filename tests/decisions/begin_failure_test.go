package decisions

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	mysqldriver "github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// poolerWithoutServer accepts a login, and sends replies after the first request. It then waits for the client to leave.
func poolerWithoutServer(replies ...pgproto3.BackendMessage) dialFunc {
	serve := func(conn net.Conn) {
		defer conn.Close()
		backend := pgproto3.NewBackend(conn, conn)
		startup, err := backend.ReceiveStartupMessage()
		if _, isLogin := startup.(*pgproto3.StartupMessage); err != nil || !isLogin {
			return // pgx tries again without encryption.
		}
		backend.Send(&pgproto3.AuthenticationOk{})
		backend.Send(&pgproto3.ReadyForQuery{TxStatus: 'I'})
		_ = backend.Flush()
		_, _ = backend.Receive()
		for _, reply := range replies {
			backend.Send(reply)
		}
		_ = backend.Flush()
		_, _ = io.Copy(io.Discard, conn)
	}
	return func(context.Context, string, string) (net.Conn, error) {
		client, server := net.Pipe()
		go serve(server)
		return client, nil
	}
}

func fatalResponse(state, message string) *pgproto3.ErrorResponse {
	return &pgproto3.ErrorResponse{Severity: "FATAL", Code: state, Message: message}
}

var poolerOutages = map[string]*pgproto3.ErrorResponse{
	"PgBouncer":       fatalResponse("08P01", "server login has been failing, try again later (server_login_retry)"),
	"PgBouncer queue": fatalResponse("08P01", "query_wait_timeout"),
	"PgBouncer login": fatalResponse("28P01", `password authentication failed for user "shop"`),
	"PgCat":           fatalResponse("58000", "could not get connection from the pool - AllServersDown"),
	"Supavisor":       fatalResponse("XX000", "(ECHECKOUTTIMEOUT) unable to check out connection from the pool"),
}

func TestDecidePausesWhenAPoolerHasNoServer(t *testing.T) {
	t.Parallel()
	eachConsumer(t, func(t *testing.T, enter fixture.EntryPoint) {
		primary := fixture.OpenDB(t, fixture.DBOptions{})
		pooled, beginOutage := openWithOutage(t)
		readReplica := func(*gorm.DB) error { return pooled.Raw("SELECT 1").Scan(new(int)).Error }
		for name, response := range poolerOutages {
			beginOutage(poolerWithoutServer(response))
			fixture.AssertDecision(t, enter(pooled, name, fixture.MustNotRun(t)), idempotency.Pause)
			fixture.AssertDecision(t, enter(primary, name, readReplica), idempotency.Pause)

			err := pooled.Begin().Error
			fixture.AssertDecision(t, err, idempotency.Pause)
			if _, unchanged := err.(*pgconn.PgError); !unchanged { //nolint:errorlint // Applications do this.
				t.Errorf("%s: Begin returned a %T, want the driver's error", name, err)
			}
		}
	}, testdb.PostgreSQL)
}

// Each of these errors recurs on every delivery of the event, so a pause would block the consumer forever.
func TestDecideCountsAStatementsErrorWithAPoolersSQLState(t *testing.T) {
	t.Parallel()
	db := fixture.OpenDB(t, fixture.DBOptions{})
	for _, state := range []string{"08P01", "XX000", "58000", "28000"} {
		raise := func(tx *gorm.DB) error { return tx.Exec("DO $$ BEGIN RAISE SQLSTATE '" + state + "'; END $$").Error }
		fixture.AssertDecision(t, fixture.ViaDo(db, state, raise), idempotency.Retry)
	}

	pooled, beginOutage := openWithOutage(t)
	fromServer := fatalResponse("08P01", "invalid frontend message type 0")
	fromServer.File = "postgres.c"
	for _, response := range []*pgproto3.ErrorResponse{
		fromServer,
		fatalResponse("08P01", "query timeout"),
		fatalResponse("08P01", "idle transaction timeout"),
		fatalResponse("08P01", "server conn crashed?"),
		fatalResponse("58000", "pool statement timeout"),
	} {
		beginOutage(poolerWithoutServer(response))
		fixture.AssertDecision(t, pooled.Raw("SELECT 1").Scan(new(int)).Error, idempotency.Retry)
	}
}

func TestDecidePausesWhenBeginExpiresInAPoolersQueue(t *testing.T) {
	t.Parallel()
	db, beginOutage := openWithOutage(t)
	beginOutage(poolerWithoutServer())
	expire := func(send func(*gorm.DB) *gorm.DB) (err error) {
		fixture.Eventually(t, "the deadline expires in the driver", func() bool {
			ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
			defer cancel()
			err = send(db.WithContext(ctx)).Error
			return pgconn.Timeout(err) && !errors.As(err, new(*pgconn.ConnectError))
		})
		fixture.AssertError(t, err, context.DeadlineExceeded)
		return err
	}
	fixture.AssertDecision(t, expire(func(db *gorm.DB) *gorm.DB { return db.Begin() }), idempotency.Pause)
	fixture.AssertDecision(t, expire(func(db *gorm.DB) *gorm.DB { return db.Exec("SELECT 1") }), idempotency.Retry)
}

func TestDecidePausesWhenBeginFindsItsConnectionDropped(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, open := range fixture.FaultyOpeners.Of(t) {
			db, link := open(t, testdb.Of(t).DSN(t))
			link.Follow(func(query string) faultproxy.Fault {
				if strings.HasPrefix(query, "begin") || strings.Contains(query, "START TRANSACTION") {
					return faultproxy.CutAfter
				}
				return faultproxy.None
			})
			joined := fixture.EntryPoints["joined"]
			fixture.AssertDecision(t, joined(db, "e", fixture.MustNotRun(t)), idempotency.Pause)
			onConnection := func(conn *gorm.DB) error { return joined(conn, "e", fixture.MustNotRun(t)) }
			// The plugin does not see this BEGIN, and pgx returns the same error as a JSON decoder.
			want := fixture.PerDatabase[idempotency.Decision]{Postgres: idempotency.Retry, MySQL: idempotency.Pause}
			fixture.AssertDecision(t, db.Connection(onConnection), want.Of(t))
		}
	}, testdb.Server)
}

func TestDecidePausesAfterThePoolIsClosed(t *testing.T) {
	t.Parallel()
	eachConsumer(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		pool, err := db.DB()
		fixture.RequireNoError(t, err)
		fixture.RequireNoError(t, pool.Close())
		fixture.AssertDecision(t, enter(db, "e", fixture.MustNotRun(t)), idempotency.Pause)
	})
}

func TestDecidePausesWhenMySQLRejectsTheLogin(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		admin := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		config, err := mysqldriver.ParseDSN(dsn)
		fixture.RequireNoError(t, err)
		for _, change := range []string{"IDENTIFIED BY 'new'", "ACCOUNT LOCK", "PASSWORD EXPIRE"} {
			config.User = "user_" + rand.Text()
			config.Passwd = "old"
			account := config.User + "@localhost"
			fixture.MustExec(t, admin, "CREATE USER "+account+" IDENTIFIED BY 'old'")
			t.Cleanup(func() { fixture.MustExec(t, admin, "DROP USER "+account) })
			fixture.MustExec(t, admin, "GRANT ALL ON "+config.DBName+".* TO "+account)
			pool, err := sql.Open("mysql", config.FormatDSN())
			fixture.RequireNoError(t, err)
			pool.SetMaxIdleConns(-1)
			db := fixture.OpenDB(t, fixture.DBOptions{Dialector: testdb.Of(t).PoolDialector(pool)})

			fixture.MustExec(t, admin, "ALTER USER "+account+" "+change)
			err = fixture.EntryPoints["joined"](db, "e", fixture.MustNotRun(t))
			fixture.AssertDecision(t, err, idempotency.Pause)
			if !errors.As(err, new(*mysqldriver.MySQLError)) {
				t.Errorf("%s: got %v, want the driver's error", change, err)
			}
		}
	}, testdb.MySQL)
}

func TestBeginReturnsTheErrorOfItsContextUnchanged(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		cancelled, cancel := context.WithCancel(t.Context())
		cancel()
		expired, cancel := context.WithDeadline(t.Context(), time.Unix(1, 0))
		defer cancel()
		for _, ctx := range []context.Context{cancelled, expired} {
			if err := db.WithContext(ctx).Begin().Error; err != ctx.Err() { //nolint:errorlint // Applications do this.
				t.Errorf("got %#v, want %#v", err, ctx.Err())
			}
		}
	})
}

// The errors are raised by hand, because a test cannot restart the workers of a shared cluster.
func TestLostCitusWorkerIsTransient(t *testing.T) {
	t.Parallel()
	db := fixture.OpenDB(t, fixture.DBOptions{})
	for message, lost := range map[string]bool{
		"failure on connection marked as essential: worker-1:5432":          true,
		"server closed the connection unexpectedly":                         true,
		"cache lookup failed for type 1":                                    false,
		`unrecognized value "failure on connection marked as essential: a"`: false,
	} {
		err := fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			return tx.Exec(fmt.Sprintf("DO $$ BEGIN RAISE SQLSTATE 'XX000' USING MESSAGE = '%s'; END $$", message)).Error
		})
		paused := idempotency.Decide(err) == idempotency.Pause
		if transient := idempotency.Transient(err); transient != lost || paused != lost {
			t.Errorf("%v: got transient %t and paused %t, want %t", err, transient, paused, lost)
		}
	}
}
