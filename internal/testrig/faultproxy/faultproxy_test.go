package faultproxy_test

import (
	"context"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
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

// The plan is shown each request, and is followed to the letter, by both protocols.
func TestCut(t *testing.T) {
	t.Parallel()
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
				config.Host, config.Port, config.TLSConfig, config.Fallbacks = "127.0.0.1", proxy.Port(), nil, nil
				config.DefaultQueryExecMode = mode
				through := dial(t, config)
				for n := range 3 {
					var seen []string
					proxy.Follow(func(sql string) faultproxy.Fault {
						seen = append(seen, sql)
						if n == 1 {
							return fault
						}
						return faultproxy.None
					})
					_, err := through.Exec(t.Context(), insert, n)
					if failed := fault != faultproxy.None && n > 0; (err != nil) != failed {
						t.Errorf("insert %d: %v", n, err)
					}
					if n == 0 && (len(seen) != requests || mode != pgx.QueryExecModeSimpleProtocol && slices.Contains(seen, "")) {
						t.Errorf("the plan saw %q", seen)
					}
				}
				var count int
				if err := direct.QueryRow(t.Context(), "SELECT count(*) FROM marks").Scan(&count); err != nil || count != rows {
					t.Errorf("%d rows, want %d; %v", count, rows, err)
				}
				if err := proxy.Close(); err != nil || through.Ping(t.Context()) == nil {
					t.Errorf("a link has outlived its proxy: %v", err)
				}
			})
		}
	}
}

// Links break when the proxy turns to another server, and a request to cancel has a name in the plan.
func TestForwardAndCancel(t *testing.T) {
	t.Parallel()
	config, err := pgx.ParseConfig(gormtest.DSN(t))
	if err != nil {
		t.Fatal(err)
	}
	network, address := pgconn.NetworkAddress(config.Host, config.Port)
	proxy, err := faultproxy.Start("tcp", "127.0.0.1:1") // where nobody listens
	if err != nil {
		t.Fatal(err)
	}
	defer proxy.Close()
	config.Host, config.Port, config.TLSConfig, config.Fallbacks = "127.0.0.1", proxy.Port(), nil, nil
	if _, err := pgx.ConnectConfig(t.Context(), config); err == nil {
		t.Error("connected to nobody")
	}
	proxy.Forward(network, address)
	conn := dial(t, config)
	var seen atomic.Bool
	proxy.Follow(func(sql string) faultproxy.Fault {
		seen.CompareAndSwap(false, sql == faultproxy.Cancel)
		return faultproxy.None
	})
	busy, done := context.WithCancel(t.Context())
	go func() {
		for busy.Err() == nil { // the first may come before the statement
			_ = conn.PgConn().CancelRequest(busy)
		}
	}()
	_, err = conn.Exec(t.Context(), "SELECT pg_sleep(60)")
	done()
	if err == nil || !seen.Load() {
		t.Errorf("the request was not cancelled: %v; the plan saw it: %t", err, seen.Load())
	}
	proxy.Forward(network, address)
	if conn.Ping(t.Context()) == nil {
		t.Error("a link has outlived its server")
	}
}
