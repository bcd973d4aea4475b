//go:build unix

package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/gorm-idempotency/idempotency/internal/tempdb/pgserver"
	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
)

// server is a PostgreSQL server.
type server struct {
	dsn string
	// local is nil for an external server.
	local *pgserver.Server
	// disk is the mount point of the server's own file system, or empty if it has none.
	disk string
}

// start starts a server, or a standby if primary is not nil.
func (s *storm) start(ctx context.Context, primary *server) (*server, error) {
	started := &server{}
	options := pgserver.Options{Settings: map[string]string{
		"synchronous_commit": "on", "restart_after_crash": "on", "max_connections": "60", "deadlock_timeout": "50ms",
		"lock_timeout": "700ms", "idle_in_transaction_session_timeout": "700ms",
	}}
	if s.asyncCommit {
		options.Settings["synchronous_commit"] = "off"
	}
	if primary != nil {
		options.Primary = primary.local
	}
	if faketime != nil {
		options.Environment = []string{
			"LD_PRELOAD=" + faketime[0], "FAKETIME_TIMESTAMP_FILE=" + s.dir + "/clock", "FAKETIME_CACHE_DURATION=1", "FAKETIME_DONT_FAKE_MONOTONIC=1",
		}
	}
	disk, err := os.MkdirTemp(s.dir, "")
	if err != nil {
		return nil, err
	}
	if exec.Command("mount", "-t", "tmpfs", "-o", "size="+diskSize, "tmpfs", disk).Run() == nil {
		started.disk = disk
		options.Folder = disk
	}
	started.local, err = pgserver.Start(ctx, options)
	if err != nil {
		started.unmount()
		return nil, err
	}
	started.dsn = started.local.DSN("postgres")
	return started, nil
}

const diskSize = "16g"

// faketime holds the path of libfaketime, if it is installed.
var faketime, _ = filepath.Glob("/usr/lib/*/faketime/libfaketime.so.1")

// removeFaketimeFiles removes the shared memory files that libfaketime left behind for processes that have exited.
func removeFaketimeFiles() {
	found, _ := filepath.Glob("/dev/shm/*faketime_s*_*")
	for _, file := range found {
		if _, err := os.Stat("/proc/" + file[strings.LastIndex(file, "_")+1:]); err != nil {
			_ = os.Remove(file)
		}
	}
}

// stop stops the server, which may already have been killed.
func (s *server) stop() {
	if s.local != nil {
		_ = s.local.Stop()
		s.unmount()
	}
}

func (s *server) unmount() {
	if s.disk != "" {
		_ = exec.Command("umount", "--lazy", s.disk).Run()
	}
}

// address returns the server's network address.
func (s *server) address() (network, address string) {
	config, _ := pgx.ParseConfig(s.dsn) // The DSN has been parsed successfully before.
	return pgconn.NetworkAddress(config.Host, config.Port)
}

// proxyDSN returns a DSN that reaches the server through a proxy.
func (s *storm) proxyDSN(proxy *faultproxy.Proxy) string {
	to, _ := pgx.ParseConfig(s.server.dsn)
	dsn := url.URL{
		Scheme: "postgres", User: url.UserPassword(to.User, to.Password), Host: fmt.Sprintf("127.0.0.1:%d", proxy.Port()), Path: to.Database,
		RawQuery: "sslmode=disable",
	}
	return dsn.String()
}

// failOver adds a synchronous standby, kills the primary and promotes the standby. If a COMMIT's wait for the standby
// is cancelled, terminated or ended by a crash, PostgreSQL makes its writes visible and may then lose them. No other
// fault may therefore run during a failover.
func (s *storm) failOver(*rand.Rand) error {
	standby, err := s.start(context.Background(), s.server)
	if err != nil {
		return err
	}
	defer func() { _ = execute(s.dsn, `ALTER SYSTEM RESET synchronous_standby_names`, `SELECT pg_reload_conf()`) }()
	var postmaster int
	err = s.db.QueryRow(`SELECT split_part(pg_read_file('postmaster.pid'), E'\n', 1)`).Scan(&postmaster)
	if !s.asyncCommit {
		err = errors.Join(err, execute(s.dsn, `ALTER SYSTEM SET synchronous_standby_names = '*'`, `SELECT pg_reload_conf()`))
		time.Sleep(time.Second) // Wait until every COMMIT is synchronous.
		if s.fillDisk() == nil {
			s.count("disk full")
		}
		err = errors.Join(err, withRetry(func() error { // Wait until the standby has caught up.
			return execute(s.dsn, `SELECT pg_logical_emit_message(true, '', '')`)
		}))
	}
	if err != nil {
		standby.stop()
		return err
	}
	// Redirect first, so that no client sees the success of a COMMIT that is lost with the primary.
	for _, proxy := range []*faultproxy.Proxy{s.proxy, s.cleanProxy} {
		proxy.Forward(standby.address())
	}
	err = errors.Join(syscall.Kill(postmaster, syscall.SIGKILL), execute(standby.dsn, `SELECT pg_promote()`))
	s.server.stop()
	s.server = standby
	return err
}

// fillDisk shrinks the server's file system to its used size for a while.
func (s *storm) fillDisk() error {
	if s.server.disk == "" {
		return errors.ErrUnsupported
	}
	resize := func(size string) error {
		return exec.Command("mount", "-o", "remount,size="+size, s.server.disk).Run()
	}
	err := withRetry(func() error { // Resizing fails if the server has written more in the meantime.
		var disk syscall.Statfs_t
		err := syscall.Statfs(s.server.disk, &disk)
		return errors.Join(err, resize(fmt.Sprint((disk.Blocks-disk.Bfree)*uint64(disk.Bsize))))
	})
	time.Sleep(rand.N(time.Second))
	return errors.Join(err, resize(diskSize))
}

// changeClock makes the servers' clocks jump by less than maxJump.
func (s *storm) changeClock(random *rand.Rand) error {
	if faketime == nil {
		return errors.ErrUnsupported
	}
	return os.WriteFile(s.dir+"/clock", fmt.Appendf(nil, "+%.3f", random.Float64()*maxJump.Seconds()), 0o644)
}

const maxJump = time.Second

// configurePooler configures PgBouncer in transaction mode, and returns its DSN.
func (s *storm) configurePooler() (dsn string, err error) {
	to, err := pgx.ParseConfig(s.proxyDSN(s.proxy))
	if err != nil {
		return "", err
	}
	password := cmp.Or(to.Password, "unused") // PgBouncer rejects an empty password.
	config := fmt.Appendf(nil, `
[databases]
* = host=%s port=%d user=%s password='%s'
[pgbouncer]
unix_socket_dir = %s
auth_type = any
pool_mode = transaction
default_pool_size = 4
server_login_retry = 0.1
ignore_startup_parameters = extra_float_digits
`, to.Host, to.Port, to.User, password, s.dir)
	err = os.WriteFile(s.dir+"/pgbouncer.ini", config, 0o644)
	return fmt.Sprintf("host=%s port=6432 user=%s dbname=%s sslmode=disable default_query_exec_mode=exec", s.dir, to.User, to.Database), err
}

// findPooler returns the path of PgBouncer. Debian installs it in /usr/sbin, which is not always on PATH.
func findPooler() (string, error) {
	for _, name := range []string{"pgbouncer", "/usr/sbin/pgbouncer"} {
		if program, err := exec.LookPath(name); err == nil {
			return program, nil
		}
	}
	return "", errors.New("the stress test needs PgBouncer on PostgreSQL: install it, or use .ci/run storm, which does")
}

// supervisePooler runs PgBouncer, and restarts it whenever it exits.
func (s *storm) supervisePooler(ctx context.Context, program string) {
	// The script also stops PgBouncer when this process exits.
	const script = `"$@" & read _; kill -9 $!; wait`
	arguments := []string{"-c", script, "", program, "--quiet", s.dir + "/pgbouncer.ini"}
	if os.Getuid() == 0 {
		arguments = append(arguments, "--user=nobody")
	}
	for ctx.Err() == nil {
		command := exec.CommandContext(ctx, "/bin/sh", arguments...)
		command.Stderr = os.Stderr
		stdin, _ := command.StdinPipe()
		command.Cancel = stdin.Close
		s.pooler.Store(&stdin)
		_ = command.Run()
	}
}
