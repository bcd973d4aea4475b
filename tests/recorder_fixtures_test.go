package tests

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// logRecorder is a GORM logger that keeps every line: messages with their level, statements with their text and error.
type logRecorder struct {
	mu    sync.Mutex
	lines []string
}

func (j *logRecorder) LogMode(logger.LogLevel) logger.Interface { return j }

func (j *logRecorder) Info(_ context.Context, text string, args ...any) { j.record("info", text, args) }
func (j *logRecorder) Warn(_ context.Context, text string, args ...any) { j.record("warn", text, args) }
func (j *logRecorder) Error(_ context.Context, text string, args ...any) {
	j.record("error", text, args)
}

func (j *logRecorder) Trace(_ context.Context, _ time.Time, statement func() (string, int64), err error) {
	text, _ := statement()
	j.record("trace", "%s: %v", []any{text, err})
}

func (j *logRecorder) record(level, format string, args []any) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.lines = append(j.lines, level+" "+fmt.Sprintf(format, args...))
}

// linesAt returns the lines that start with one of these levels.
func (j *logRecorder) linesAt(levels ...string) []string {
	j.mu.Lock()
	defer j.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(j.lines), func(line string) bool {
		return !slices.ContainsFunc(levels, func(level string) bool { return strings.HasPrefix(line, level+" ") })
	})
}

// observationRecorder keeps what Config.Observe is told.
type observationRecorder struct {
	mu  sync.Mutex
	all []idempotency.Observation
}

func (o *observationRecorder) add(_ context.Context, observation idempotency.Observation) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.all = append(o.all, observation)
}

func (o *observationRecorder) ofKind(kind idempotency.Kind) []idempotency.Observation {
	o.mu.Lock()
	defer o.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(o.all), func(o idempotency.Observation) bool { return o.Kind != kind })
}

// sqlTrace keeps every statement that reaches the driver, whoever sends it: GORM, database/sql or the library.
type sqlTrace struct {
	mu         sync.Mutex
	statements []string
	before     func(*pgx.Conn, string)
}

// beforeEach calls before with each statement to come, ahead of the server. It may block, and use other connections. The
// connection is nil on MySQL and SQLite.
func (w *sqlTrace) beforeEach(before func(*pgx.Conn, string)) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.before = before
}

func (w *sqlTrace) TraceQueryStart(ctx context.Context, conn *pgx.Conn, data pgx.TraceQueryStartData) context.Context {
	w.record(conn, data.SQL)
	return ctx
}

func (w *sqlTrace) record(conn *pgx.Conn, text string) {
	w.mu.Lock()
	w.statements = append(w.statements, text)
	before := w.before
	w.mu.Unlock()
	if before != nil {
		before(conn, text)
	}
}

func (w *sqlTrace) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) {}

// drain returns the statements since the last take.
func (w *sqlTrace) drain() []string {
	w.mu.Lock()
	defer w.mu.Unlock()
	taken := w.statements
	w.statements = nil
	return taken
}

// assertNoStatements fails if a statement has reached the driver since the last take.
func (w *sqlTrace) assertNoStatements(t testing.TB) {
	t.Helper()
	for _, text := range w.drain() {
		t.Errorf("a statement ran: %s", text)
	}
}

// openTraced is open with a record of what reaches the driver. It begins empty.
func openTraced(t testing.TB, s dbOptions) (*gorm.DB, *sqlTrace) {
	t.Helper()
	if s.dsn == "" {
		s.dsn = testdb.Of(t).DSN(t)
	}
	w := &sqlTrace{}
	s.dialector = testdb.Of(t).PoolDialector(tracedPool(t, s.dsn, w))
	db := openDB(t, s)
	w.drain()
	return db, w
}

// stepOf is what a statement does in the protocol, or its text.
func stepOf(text string) string {
	normalized := strings.ReplaceAll(text, "`", `"`)
	for _, known := range []struct{ name, prefix, part string }{
		{"claim", `INSERT INTO "idempotency_keys"`, "pg_try_advisory_xact_lock"},
		{"claim", `INSERT INTO "idempotency_keys"`, "UTC_TIMESTAMP"},
		{"claim", "SET STATEMENT", `INSERT INTO "idempotency_keys"`},
		{"claim", `INSERT OR ABORT INTO "idempotency_keys"`, ""},
		{"claim without lock", `INSERT INTO "idempotency_keys"`, ""},
		{"look up", `SELECT encode(payload_digest`, "IS NOT NULL"},
		{"look up", "SELECT payload_digest", "event_id"},
		{"commit", "COMMIT; BEGIN", ""},
		{"failure", `INSERT INTO "idempotency_keys_failures"`, ""},
		{"complete", `UPDATE "idempotency_keys"`, ""},
		{"order", `INSERT INTO "orders"`, ""},
		{"begin", "begin isolation level read committed", ""},
	} {
		if strings.HasPrefix(normalized, known.prefix) && strings.Contains(normalized, known.part) {
			return known.name
		}
	}
	return text
}

// drainSteps are the protocol's steps since the last look at the wire.
func (w *sqlTrace) drainSteps() (steps []string) {
	for _, s := range w.drain() {
		steps = append(steps, stepOf(s))
	}
	return steps
}

func (w *sqlTrace) assertSteps(t testing.TB, want ...string) {
	t.Helper()
	if got := w.drainSteps(); !slices.Equal(got, want) {
		t.Errorf("statements %q, want %q", got, want)
	}
}

// count counts a step so far, without taking it off the wire.
func (w *sqlTrace) count(step string) (n int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, s := range w.statements {
		if stepOf(s) == step {
			n++
		}
	}
	return n
}

// beforeStep calls do once, at the next statement of this step, ahead of the server.
func (w *sqlTrace) beforeStep(step string, do func(*pgx.Conn)) {
	var once sync.Once
	w.beforeEach(func(conn *pgx.Conn, text string) {
		if stepOf(text) == step {
			once.Do(func() { do(conn) })
		}
	})
}

// stepLogger is a logger that is told each step of the protocol when the server has carried it out.
type stepLogger struct {
	logger.Interface
	afterStep func(step string)
}

func (l stepLogger) LogMode(logger.LogLevel) logger.Interface { return l }

func (l stepLogger) Trace(_ context.Context, _ time.Time, statement func() (string, int64), _ error) {
	text, _ := statement()
	l.afterStep(stepOf(text))
}

// mustExec runs a statement of a test's own, outside of everything.
func mustExec(t testing.TB, db *gorm.DB, statement string, args ...any) {
	t.Helper()
	if err := db.Exec(statement, args...).Error; err != nil {
		t.Fatalf("%s: %v", statement, err)
	}
}

// queryValue gives the first column of a query's first row.
func queryValue[T any](t testing.TB, db *gorm.DB, query string, args ...any) T {
	t.Helper()
	var values []T
	if err := db.Raw(query, args...).Scan(&values).Error; err != nil {
		t.Fatalf("%s: %v", query, err)
	}
	if len(values) == 0 {
		t.Fatalf("%s: no row", query)
	}
	return values[0]
}
