package gormtest

import (
	"context"
	"crypto/rand"
	"fmt"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/txscope"
)

// newRecorder opens a handle like db on a pool of its own. Callbacks, plugins, logger and everything else are db's.
func newRecorder(t testing.TB, db *gorm.DB, opts []Option) *Recorder {
	t.Helper()
	r := &Recorder{settings: collect(opts), t: t, name: rand.Text(), holding: make(map[uint32]string)}
	if err := r.open(db); err != nil {
		t.Fatalf("gormtest: %v", err)
	}
	return r
}

func (r *Recorder) open(db *gorm.DB) error {
	plugin, err := idempotency.ConfigOf(db)
	if err != nil {
		return err
	}
	table, err := store.ParseTable(plugin.Table)
	if err != nil {
		return err
	}
	r.dialect = dialects[db.Name()]
	r.keys, r.failures = strings.ReplaceAll(table.Quoted(), `"`, r.quote), strings.ReplaceAll(table.Failures().Quoted(), `"`, r.quote)
	if r.theirs, err = db.DB(); err != nil {
		return err
	}
	if err := r.connect(r); err != nil {
		return err
	}
	r.pool.SetMaxOpenConns(20) // enough for races, and few enough for tests in parallel

	r.db = db.Session(&gorm.Session{NewDB: true, Context: r.t.Context()})
	r.db.ConnPool = r.pool
	txscope.WrapPool(r.db) // as the plugin does: so Begin finds the handler that it is called in
	return nil
}

// byPgx asks a live connection how it was made. So it doesn't matter how the handle was opened.
func (r *Recorder) byPgx() error {
	conn, err := r.theirs.Conn(r.t.Context())
	if err != nil {
		return err
	}
	defer conn.Close()
	return conn.Raw(func(driverConn any) error {
		c, isPgx := driverConn.(interface{ Conn() *pgx.Conn })
		if !isPgx {
			return fmt.Errorf("the handle's connection is a %T, and on PostgreSQL the kit works on pgx alone: open a handle by gormtest.Open", driverConn)
		}
		config := c.Conn().Config()
		config.RuntimeParams["application_name"], config.Tracer, config.BuildFrontend = r.name, tracer{r}, r.frontend
		r.pool = stdlib.OpenDB(*config)
		return nil
	})
}

// What a transaction begins and ends with, whatever its options are.
const (
	begin    = "BEGIN"
	commit   = "COMMIT"
	rollback = "ROLLBACK"
)

// tracer is told each statement by pgx, before the server sees it, and what came of it.
type tracer struct{ *Recorder }

type claimedKey struct{}

// TraceQueryStart implements pgx.QueryTracer.
func (r tracer) TraceQueryStart(ctx context.Context, conn *pgx.Conn, data pgx.TraceQueryStartData) context.Context {
	r.sent(conn.PgConn().PID(), data.SQL)
	if r.claims(Statement{Text: data.SQL}) {
		return context.WithValue(ctx, claimedKey{}, keyOf(data.Args))
	}
	return ctx
}

// TraceQueryEnd implements pgx.QueryTracer.
func (r tracer) TraceQueryEnd(ctx context.Context, conn *pgx.Conn, data pgx.TraceQueryEndData) {
	if key, isClaim := ctx.Value(claimedKey{}).(string); isClaim {
		r.hold(conn.PgConn().PID(), key, data.CommandTag.RowsAffected())
	}
}

func (r *Recorder) sent(conn uint32, text string) {
	switch {
	case strings.Contains(text, r.failures): // the library notes that a delivery has failed
		return
	case strings.HasPrefix(text, "begin"): // which database/sql asks pgx for
		text = begin
	case text == "commit", text == "rollback", text == "COMMIT; BEGIN": // the last is the library's on SQLite
		text, _, _ = strings.Cut(strings.ToUpper(text), ";")
		r.release(conn)
	}
	r.log(Statement{Text: text, Conn: conn})
}

func (r *Recorder) hold(conn uint32, key string, won int64) {
	if won > 0 {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.holding[conn] = key
		r.claimed.Add(1)
	}
}

// claims reports whether a statement claims a key. Only the library writes to the table.
func (r *Recorder) claims(s Statement) bool {
	return strings.HasPrefix(strings.Replace(s.Text, " OR ABORT", "", 1), "INSERT INTO "+r.keys)
}

func (r *Recorder) release(conn uint32) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.holding, conn)
}

// keyOf takes source and event id, the first texts, from a claim's arguments. Of a batch it is the first id.
func keyOf(args []any) string {
	var texts []string
	for _, arg := range args {
		if text, ok := arg.(string); ok {
			first, _, _ := strings.Cut(text, "\n")
			texts = append(texts, first)
		}
	}
	return strings.Join(texts[:min(len(texts), 2)], " ")
}
