//go:build exhaustive

package faultproxy_test

import (
	"context"
	"path/filepath"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
)

func dial(t *testing.T, config *pgx.ConnConfig) *pgx.Conn {
	t.Helper()
	conn, err := pgx.ConnectConfig(t.Context(), config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close(context.Background()) })
	return conn
}

// The plan sees each request and its fault is applied, in both the simple and the extended protocol.
func TestCut(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	const insert = "INSERT INTO marks VALUES ($1)"
	for mode, requests := range map[pgx.QueryExecMode]int{pgx.QueryExecModeSimpleProtocol: 1, pgx.QueryExecModeExec: 1, pgx.QueryExecModeCacheStatement: 2} {
		for fault, rows := range map[faultproxy.Fault]int{faultproxy.None: 3, faultproxy.CutBefore: 1, faultproxy.CutAfter: 2} {
			t.Run(mode.String(), func(t *testing.T) {
				t.Parallel()
				config, err := pgx.ParseConfig(gormtest.DSN(t))
				if err != nil {
					t.Fatal(err)
				}
				direct := dial(t, config)
				if _, err := direct.Exec(t.Context(), "CREATE TABLE marks (n int)"); err != nil {
					t.Fatal(err)
				}
				proxy, err := faultproxy.Start(pgconn.NetworkAddress(config.Host, config.Port))
				if err != nil {
					t.Fatal(err)
				}
				config.Host = "127.0.0.1"
				config.Port = proxy.Port()
				config.TLSConfig = nil
				config.Fallbacks = nil
				config.DefaultQueryExecMode = mode
				proxied := dial(t, config)
				for n := range 3 {
					var seen []string
					proxy.Follow(func(sql string) faultproxy.Fault {
						seen = append(seen, sql)
						if n == 1 {
							return fault
						}
						return faultproxy.None
					})
					_, err := proxied.Exec(t.Context(), insert, n)
					wantErr := fault != faultproxy.None && n > 0
					if (err != nil) != wantErr {
						t.Errorf("insert %d: got %v, want an error: %t", n, err, wantErr)
					}
					if n > 0 { // After a cut, the proxy may still be calling the plan.
						continue
					}
					missingSQL := mode != pgx.QueryExecModeSimpleProtocol && slices.Contains(seen, "")
					if len(seen) != requests || missingSQL {
						t.Errorf("got requests %q, want %d with SQL", seen, requests)
					}
				}
				var count int
				if err := direct.QueryRow(t.Context(), "SELECT count(*) FROM marks").Scan(&count); err != nil || count != rows {
					t.Errorf("got %d rows, %v; want %d", count, err, rows)
				}
				if err := proxy.Close(); err != nil || proxied.Ping(t.Context()) == nil {
					t.Errorf("Close returned %v, want nil and a broken connection", err)
				}
			})
		}
	}
}

// Forward breaks existing connections, and the plan sees a CancelRequest as Cancel.
func TestForwardAndCancel(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	config, err := pgx.ParseConfig(gormtest.DSN(t))
	if err != nil {
		t.Fatal(err)
	}
	network, address := pgconn.NetworkAddress(config.Host, config.Port)
	missingSocket := filepath.Join(t.TempDir(), "socket")
	proxy, err := faultproxy.Start("unix", missingSocket)
	if err != nil {
		t.Fatal(err)
	}
	defer proxy.Close()
	config.Host = "127.0.0.1"
	config.Port = proxy.Port()
	config.TLSConfig = nil
	config.Fallbacks = nil
	if _, err := pgx.ConnectConfig(t.Context(), config); err == nil {
		t.Error("connected without an upstream server, want an error")
	}
	proxy.Forward(network, address)
	conn := dial(t, config)
	var seen atomic.Bool
	proxy.Follow(func(sql string) faultproxy.Fault {
		seen.CompareAndSwap(false, sql == faultproxy.Cancel)
		return faultproxy.None
	})
	cancelling, stop := context.WithCancel(t.Context())
	go func() {
		for cancelling.Err() == nil { // The first request may arrive before the statement.
			_ = conn.PgConn().CancelRequest(cancelling)
		}
	}()
	_, err = conn.Exec(t.Context(), "SELECT pg_sleep(60)")
	stop()
	if err == nil || !seen.Load() {
		t.Errorf("got error %v and seen = %t, want a cancellation that the plan saw", err, seen.Load())
	}
	proxy.Forward(network, address)
	if conn.Ping(t.Context()) == nil {
		t.Error("the connection survived Forward, want it broken")
	}
}
