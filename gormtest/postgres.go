package gormtest

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"fmt"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/pipehint"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

// postgresDialect is the dialect of PostgreSQL. It needs the pgx driver.
type postgresDialect struct{ postgres.Dialect }

func (postgresDialect) subtractSeconds(column string) string {
	return column + " - make_interval(secs => ?)"
}

func (postgresDialect) openPool(r *Recorder) (*sql.DB, error) {
	config, err := pgxConfigOf(r.t.Context(), r.userPool)
	if err != nil {
		return nil, err
	}
	if pipehint.Supports(r.userPool) {
		return pipeline.OpenDB(recordingConnector(r, config)), nil
	}
	return sql.OpenDB(recordingConnector(r, config)), nil
}

// recordingConnector opens connections with a configuration, and reports their statements to the recorder.
func recordingConnector(r *Recorder, config *pgx.ConnConfig) driver.Connector {
	if config.Connect2Options == nil {
		config.RuntimeParams["application_name"] = r.id
		config.Tracer = pgxTracer{recorder: r}
		config.BuildFrontend = crashingFrontend(r)
		return stdlib.GetConnector(*config)
	}

	// The configuration of a connection from pgx.Connect2 has only that function's arguments.
	options := *config.Connect2Options
	options.Tracer = pgxTracer{recorder: r}
	options.BuildFrontend = crashingFrontend(r)
	options.AfterConnect = func(ctx context.Context, conn *pgx.Conn) error {
		ctx = context.WithValue(ctx, connectingContextKey{}, true)
		if setUp := config.Connect2Options.AfterConnect; setUp != nil {
			if err := setUp(ctx, conn); err != nil {
				return err
			}
		}
		_, err := conn.Exec(ctx, "SET application_name = '"+r.id+"'")
		return err
	}
	return stdlib.GetConnector2(config.ConnString(), stdlib.Options2{Connection: options})
}

// connectingContextKey marks the context of the statements that set up a connection. They are not those of the code under test.
type connectingContextKey struct{}

func (postgresDialect) canOverlapHandlers(*Recorder) bool { return true }

// pgxConfigOf copies the configuration of a live connection, so it works however the pool was opened.
func pgxConfigOf(ctx context.Context, pool *sql.DB) (*pgx.ConnConfig, error) {
	conn, err := pool.Conn(ctx)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	var config *pgx.ConnConfig
	err = conn.Raw(func(driverConn any) error {
		pgxConn, ok := driverConn.(interface{ Conn() *pgx.Conn })
		if !ok {
			return fmt.Errorf("unsupported connection type %T: PostgreSQL requires the pgx driver; use gormtest.Open", driverConn)
		}
		config = pgxConn.Conn().Config()
		return nil
	})
	return config, err
}

// pgxTracer reports each statement to the recorder before it is sent, and the result of each claim.
type pgxTracer struct{ recorder *Recorder }

// claimContextKey is the context key for the idempotency key that a statement claims.
type claimContextKey struct{}

// TraceQueryStart implements pgx.QueryTracer.
func (t pgxTracer) TraceQueryStart(ctx context.Context, conn *pgx.Conn, data pgx.TraceQueryStartData) context.Context {
	if ctx.Value(connectingContextKey{}) != nil {
		return ctx
	}
	if data.SQL == "commit" {
		t.recorder.beforeCommit(ctx, conn.PgConn().PID())
	}
	t.recorder.recordSQL(conn.PgConn().PID(), data.SQL)
	if t.recorder.isClaim(data.SQL) {
		key := claimedKeyOf(data.Args)
		t.recorder.recordClaimAttempt(key)
		return context.WithValue(ctx, claimContextKey{}, key)
	}
	return ctx
}

// TraceQueryEnd implements pgx.QueryTracer.
func (t pgxTracer) TraceQueryEnd(ctx context.Context, conn *pgx.Conn, data pgx.TraceQueryEndData) {
	key, isClaim := ctx.Value(claimContextKey{}).(string)
	if isClaim && data.CommandTag.RowsAffected() > 0 {
		t.recorder.recordClaim(conn.PgConn().PID(), key)
	}
}

// TraceBatchStart implements pgx.BatchTracer. A batch is one request, so all of its statements are reported before any is sent.
func (t pgxTracer) TraceBatchStart(ctx context.Context, conn *pgx.Conn, data pgx.TraceBatchStartData) context.Context {
	for _, query := range data.Batch.QueuedQueries {
		t.TraceQueryStart(ctx, conn, pgx.TraceQueryStartData{SQL: query.SQL, Args: query.Arguments})
	}
	return ctx
}

// TraceBatchQuery implements pgx.BatchTracer.
func (t pgxTracer) TraceBatchQuery(_ context.Context, conn *pgx.Conn, data pgx.TraceBatchQueryData) {
	if t.recorder.isClaim(data.SQL) && data.CommandTag.RowsAffected() > 0 {
		t.recorder.recordClaim(conn.PgConn().PID(), claimedKeyOf(data.Args))
	}
}

// TraceBatchEnd implements pgx.BatchTracer.
func (pgxTracer) TraceBatchEnd(context.Context, *pgx.Conn, pgx.TraceBatchEndData) {}
