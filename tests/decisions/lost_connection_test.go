package decisions

import (
	"context"
	"crypto/rand"
	"database/sql/driver"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	mysqldriver "github.com/go-sql-driver/mysql"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store/mysql"
	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// cutAt breaks the connection at each statement that contains text.
func cutAt(text string) faultproxy.Plan {
	return func(query string) faultproxy.Fault {
		if strings.Contains(query, text) {
			return faultproxy.CutBefore
		}
		return faultproxy.None
	}
}

// On PostgreSQL, the loss counts as an attempt if the handler's own statement or response may have caused it. Otherwise an
// event that always breaks its connection would block its consumer forever.
func TestDecideWhereverAHandlerLosesItsConnection(t *testing.T) {
	t.Parallel()
	const write = "DELETE FROM orders"
	const response = "SET response_status"
	cases := map[string]struct {
		cut     string
		handler func(tx, store *gorm.DB) error
	}{
		"tx":        {cut: write, handler: func(tx, _ *gorm.DB) error { return tx.Exec(write).Error }},
		"arguments": {cut: write, handler: func(tx, _ *gorm.DB) error { return tx.Exec(write+" WHERE id = ?", 1).Error }},
		"store":     {cut: write, handler: func(_, store *gorm.DB) error { return store.Exec(write).Error }},
		"savepoint": {cut: "SAVEPOINT", handler: func(_, store *gorm.DB) error { return store.Exec(write).Error }},
		"claim":     {cut: "idempotency_keys", handler: func(_, _ *gorm.DB) error { return nil }},
		"response":  {cut: response, handler: func(tx, _ *gorm.DB) error { return idempotency.Respond(tx, 200, "done") }},
		"ignored": {cut: write, handler: func(tx, _ *gorm.DB) error {
			tx.Exec(write)
			return nil
		}},
	}
	fixture.EachOf(t, []string{"Do", "joined", "nested"}, func(t *testing.T, enter fixture.EntryPoint) {
		dsn := testdb.Of(t).DSN(t)
		for mode, open := range fixture.FaultyOpeners.Of(t) {
			for name, c := range cases {
				// A pool's first call may also check the schema, and so loses its connection at another statement.
				for earlierCalls := range 2 {
					t.Run(fmt.Sprintf("%s/%s/call %d", mode, name, earlierCalls+1), func(t *testing.T) {
						db, link := open(t, dsn)
						for range earlierCalls {
							fixture.AssertDecision(t, enter(db, rand.Text(), fixture.NoopHandler), idempotency.Ack)
						}
						cut := c.cut
						isPipelined := strings.Contains(t.Name(), "/Do/pipelined/")
						if isPipelined && cut == response {
							cut = "commit" // Both are sent together, so the outcome is unknown.
						}
						link.Follow(cutAt(cut))
						err := enter(db, rand.Text(), func(tx *gorm.DB) error { return c.handler(tx, fixture.GlobalHandle(db, tx)) })
						want := idempotency.Pause
						// That savepoint is the call's first statement, so the caller's last one may have caused the loss.
						if strings.Contains(t.Name(), "/mysql/joined/") && name == "savepoint" {
							want = idempotency.Retry
						}
						mayBeCausedByEvent := cut == write || cut == response
						if strings.Contains(t.Name(), "/postgres/") && mayBeCausedByEvent {
							want = idempotency.Retry
						}
						fixture.AssertDecision(t, err, want)
					})
				}
			}
		}
	}, testdb.Server)
}

func TestClaimInACallersTransactionReportsItsLostConnection(t *testing.T) {
	t.Parallel()
	fixture.EachOf(t, []string{"Do", "DoBatch"}, func(t *testing.T, enter fixture.EntryPoint) {
		db, link := fixture.OpenFaultyMySQL(t, testdb.Of(t).DSN(t))
		link.Follow(cutAt("INSERT INTO"))
		err := db.Transaction(func(tx *gorm.DB) error { return enter(tx, "e", fixture.NoopHandler) })
		fixture.AssertDecision(t, err, idempotency.Pause)
		fixture.AssertError(t, err, driver.ErrBadConn) // Applications' retry loops look for it.
	}, testdb.MySQL)
}

func TestLockedKeyDoesNotHideALostConnection(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, link := fixture.OpenFaultyMySQL(t, testdb.Of(t).DSN(t))
		fixture.HoldKey(t, db, "s", "e", nil)
		link.Follow(cutAt(mysql.RestoreSession))
		err := fixture.EntryPoints["joined"](db, "e", fixture.NoopHandler)
		fixture.AssertError(t, err, mysqldriver.ErrInvalidConn)
		if code := fixture.DriverErrorCode(err); code != "" {
			t.Errorf("got the server's error %s, want only the lost connection: %v", code, err)
		}
	}, testdb.MySQL)
}

func TestDecideCountsAConnectionLostDuringALargeStatement(t *testing.T) {
	t.Parallel()
	fixture.EachOf(t, []string{"Do", "joined", "nested"}, func(t *testing.T, enter fixture.EntryPoint) {
		for _, open := range fixture.FaultyOpeners.Of(t) {
			db, link := open(t, testdb.Of(t).DSN(t))
			link.Follow(cutAt("orders"))
			err := enter(db, "e", func(tx *gorm.DB) error { return fixture.InsertOrder(tx, strings.Repeat("x", 1<<20)) })
			fixture.AssertDecision(t, err, idempotency.Retry)
		}
	}, testdb.Server)
}

// truncatedJSON is a column whose value never decodes.
type truncatedJSON struct{}

func (*truncatedJSON) Scan(any) error {
	return json.NewDecoder(strings.NewReader("{")).Decode(new(any))
}

func TestDecideCountsADecodersEOF(t *testing.T) {
	t.Parallel()
	eachConsumer(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		scan := func(db *gorm.DB) error {
			var row struct {
				Document truncatedJSON `gorm:"type:text"`
			}
			return db.Raw("SELECT '{' AS document").Find(&row).Error
		}
		for _, handler := range []func(*gorm.DB) error{
			func(*gorm.DB) error { return new(truncatedJSON).Scan(nil) },
			scan,
			func(tx *gorm.DB) error { return scan(fixture.GlobalHandle(db, tx)) },
		} {
			err := enter(db, rand.Text(), handler)
			fixture.AssertError(t, err, io.ErrUnexpectedEOF)
			fixture.AssertDecision(t, err, idempotency.Retry)
		}
	})
}

// resetConn is a connection that is reset when it sends BEGIN.
type resetConn struct {
	net.Conn

	isReset atomic.Bool
}

func (c *resetConn) Write(message []byte) (int, error) {
	if strings.Contains(string(message), "begin") {
		c.isReset.Store(true)
		return len(message), c.Close()
	}
	return c.Conn.Write(message)
}

func (c *resetConn) Read(buffer []byte) (int, error) {
	n, err := c.Conn.Read(buffer)
	if c.isReset.Load() {
		return 0, &net.OpError{Op: "read", Net: "tcp", Err: syscall.ECONNRESET}
	}
	return n, err
}

func TestDecidePausesWhenBeginFindsItsConnectionReset(t *testing.T) {
	t.Parallel()
	db, beginOutage := openWithOutage(t)
	beginOutage(func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := poolerWithoutServer()(ctx, network, address)
		return &resetConn{Conn: conn}, err
	})
	err := db.Begin().Error
	fixture.AssertDecision(t, err, idempotency.Pause)
	if _, keptType := err.(*net.OpError); !keptType || !errors.Is(err, syscall.ECONNRESET) { //nolint:errorlint // Applications do this.
		t.Errorf("got %#v, want a *net.OpError for the reset", err)
	}
}
