//go:build unix

package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

var onPostgres = &database{
	name:          "postgres",
	start:         (*storm).startPostgres,
	drivers:       []func(string) gorm.Dialector{postgres.Open, pipeline.Open},
	tables:        postgresTables,
	accounts:      8,
	version:       `SHOW server_version`,
	idleStatement: `DISCARD ALL`, // A connection pooler does the same.

	settings: `SELECT string_agg(name || '=' || current_setting(name), ' ') FROM unnest(ARRAY['lock_timeout', 'statement_timeout',
		'idle_in_transaction_session_timeout', 'default_transaction_isolation', 'default_transaction_read_only', 'search_path']) AS name`,
	changeSetting: `SET lock_timeout = 650`,

	handlerFaults: merge(handlerFaults, map[string]step{
		"session terminated": ignoreErrors(`SELECT pg_terminate_backend(pg_backend_pid())`),
		"failed statement":   ignoreErrors(`SELECT 1/0`),
		"statement timeout":  ignoreErrors(`SET LOCAL statement_timeout = 1`, `SELECT pg_sleep(1)`, `SET LOCAL statement_timeout = 0`),
		// The sleep exceeds the server's idle_in_transaction_session_timeout.
		"idle timeout": func(*gorm.DB) error {
			time.Sleep(time.Second)
			return nil
		},
	}),
	faults: merge(faults, map[string]fault{
		"PgBouncer killed": func(s *storm, _ *rand.Rand) error { return (*s.pooler.Load()).Close() },

		"sessions terminated": execSQL(`SELECT pg_terminate_backend(pid) FROM pg_stat_activity
		WHERE datname = current_database() AND pid <> pg_backend_pid() AND random() < 0.3`),
		"statements cancelled": execSQL(`SELECT pg_cancel_backend(pid) FROM pg_stat_activity
		WHERE datname = current_database() AND pid <> pg_backend_pid() AND random() < 0.5`),
		"orders locked": execSQL(`BEGIN; LOCK TABLE orders; SELECT pg_sleep(0.8); COMMIT`),
		"keys locked":   execSQL(`BEGIN; LOCK TABLE idempotency_keys; SELECT pg_sleep(0.8); COMMIT`),
		"ALTER TABLE":   execSQL(`ALTER TABLE orders ADD COLUMN IF NOT EXISTS note text DEFAULT '-'; ALTER TABLE orders DROP COLUMN note`),
		"VACUUM FULL":   execSQL(`VACUUM FULL idempotency_keys`),
		"REINDEX":       execSQL(`REINDEX TABLE idempotency_keys`),
	}),

	outage: (*storm).cutOff,
	inboxFaults: map[string]fault{
		"inbox locked":  execSQL(`BEGIN; LOCK TABLE idempotency_keys_inbox; SELECT pg_sleep(0.8); COMMIT`),
		"inbox rebuilt": execSQL(`VACUUM FULL idempotency_keys_inbox`),
	},
}

const postgresTables = `
CREATE TABLE orders (id bigserial, event text, body text, token text, tx bigint DEFAULT txid_current());
CREATE TABLE payments (event text NOT NULL CHECK (event <> ''), tx bigint DEFAULT txid_current());
CREATE TABLE shipments (event text, tx bigint DEFAULT txid_current());
CREATE TABLE updates (id bigserial, event varchar(64), entity varchar(64), version int);
CREATE TABLE claims (event text, claimed_at float8, at float8 DEFAULT extract(epoch FROM clock_timestamp()), tx bigint DEFAULT txid_current());
CREATE FUNCTION log_claim() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
	INSERT INTO claims (event, claimed_at)
	VALUES (to_jsonb(NEW) ->> TG_ARGV[0], extract(epoch FROM coalesce((to_jsonb(NEW) ->> 'claimed_at')::timestamptz, now())));
	RETURN NULL;
END $$;
DO $$ BEGIN
	IF EXISTS (SELECT FROM pg_extension WHERE extname = 'citus') THEN -- A distributed table cannot have triggers.
		PERFORM create_distributed_table('idempotency_keys', 'event_id', shard_count => 4);
		CREATE TRIGGER log_claim AFTER INSERT ON orders FOR EACH ROW EXECUTE FUNCTION log_claim('event');
	ELSE
		CREATE TRIGGER log_claim AFTER INSERT ON idempotency_keys FOR EACH ROW EXECUTE FUNCTION log_claim('event_id');
	END IF;
END $$;
`

// startPostgres puts proxies in front of the server, and PgBouncer between the first worker and its proxy.
func (s *storm) startPostgres(ctx context.Context) (err error) {
	poolerProgram, err := findPooler()
	if err != nil {
		return err
	}
	if err := os.Chmod(s.dir, 0o777); err != nil { // The servers and PgBouncer do not run as root.
		return err
	}
	s.server = &server{dsn: s.dsn}
	if s.dsn == "" {
		s.server, err = s.start(ctx, nil)
		if err != nil {
			return err
		}
		s.crash = postgresServerFaults["server crashed"]
		s.partitions = 4 * int(s.seed%2)
		if s.server.disk == "" {
			fmt.Println("Skipping full-disk faults: mounting a tmpfs requires root privileges.")
		}
		if faketime == nil {
			fmt.Println("Skipping clock changes: libfaketime is not installed.")
		}
		pause := 20 * time.Second
		if s.asyncCommit { // Commits are lost only in a failover.
			pause = time.Second
		}
		s.nemeses = []nemesis{ // No other fault overlaps a failover.
			{faults: postgresServerFaults, pause: 3 * time.Second, lock: s.failover.RLocker()},
			{faults: map[string]fault{"failover": (*storm).failOver}, pause: pause, lock: &s.failover},
		}
	}
	s.stops = append(s.stops, removeFaketimeFiles, func() { s.server.stop() })
	s.proxy, err = faultproxy.Start(s.server.address())
	if err != nil {
		return err
	}
	s.addCleanup(s.proxy.Close)
	s.proxy.Follow(s.proxyPlan())
	s.cleanProxy, err = faultproxy.Start(s.server.address())
	if err != nil {
		return err
	}
	s.addCleanup(s.cleanProxy.Close)
	s.dsn = s.proxyDSN(s.cleanProxy) + "&target_session_attrs=read-write" // Never connect to a standby.
	pooled, err := s.configurePooler()
	if err != nil {
		return err
	}
	direct := s.proxyDSN(s.proxy)
	s.dsns = []string{pooled, direct, direct, direct}
	poolerCtx, stopPooler := context.WithCancel(ctx)
	var pooler sync.WaitGroup
	pooler.Go(func() { s.supervisePooler(poolerCtx, poolerProgram) })
	s.stops = append(s.stops, pooler.Wait, stopPooler)
	return nil
}

// postgresServerFaults are injected only into a server that the run has started itself.
var postgresServerFaults = map[string]fault{
	"clock changed": (*storm).changeClock,
	"server crashed": func(s *storm, _ *rand.Rand) error {
		conn, err := pgx.Connect(context.Background(), s.dsn)
		if err != nil {
			return err
		}
		defer conn.Close(context.Background())
		// When a backend dies, the server terminates all others and recovers from its WAL.
		return syscall.Kill(int(conn.PgConn().PID()), syscall.SIGKILL)
	},
	"server out of connections": func(s *storm, _ *rand.Rand) error {
		for {
			conn, err := pgx.Connect(context.Background(), s.dsn)
			if err != nil && strings.Contains(err.Error(), "53300") {
				time.Sleep(300 * time.Millisecond)
				return nil
			}
			if err != nil {
				return err
			}
			defer conn.Close(context.Background())
		}
	},
	"COMMIT acknowledged late": func(s *storm, _ *rand.Rand) error {
		// Commits become durable, and then block while they wait for a standby that does not exist.
		err := execute(s.dsn, `ALTER SYSTEM SET synchronous_standby_names = 'nobody'`, `SELECT pg_reload_conf()`)
		time.Sleep(rand.N(time.Second))
		_ = withRetry(func() error {
			return execute(s.dsn, `ALTER SYSTEM RESET synchronous_standby_names`, `SELECT pg_reload_conf()`)
		})
		return err
	},
}

// execute runs statements on a dedicated connection, because an error may leave it inside a transaction.
func execute(dsn string, statements ...string) error {
	ctx, cancel := context.WithTimeout(context.Background(), recoveryTimeout)
	defer cancel()
	conn, err := pgx.Connect(ctx, dsn)
	if err != nil {
		return err
	}
	defer conn.Close(context.Background())
	for _, sql := range statements {
		if _, err := conn.PgConn().Exec(ctx, sql).ReadAll(); err != nil {
			return err
		}
	}
	return nil
}
