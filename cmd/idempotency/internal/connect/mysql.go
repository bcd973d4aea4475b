package connect

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"time"

	"github.com/go-sql-driver/mysql"
	gormmysql "gorm.io/driver/mysql"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/dsn"
)

// ParseMySQL is [dsn.ParseMySQL] for a DSN that must name a database.
func ParseMySQL(text string) (*mysql.Config, error) {
	config, err := dsn.ParseMySQL(text)
	if err == nil && config.DBName == "" {
		return nil, dsn.ErrMalformedMySQL
	}
	return config, err
}

func openMySQL(text string) (*sql.DB, gorm.Dialector, error) {
	config, err := ParseMySQL(text)
	if err != nil {
		return nil, nil, err
	}
	config.Timeout = cmp.Or(config.Timeout, dsn.ConnectTimeout)
	pool, err := sql.Open("mysql", config.FormatDSN())
	if err != nil {
		return nil, nil, err
	}
	return pool, gormmysql.New(gormmysql.Config{Conn: pool, SkipInitializeWithVersion: true}), nil
}

var errPostgresServer = errors.New("the DSN is for MySQL, but the server is PostgreSQL: " +
	"correct the port (usually 3306), or use postgres://user:password@host:5432/database")

// pingMySQL limits the wait for the server's greeting, because the driver's timeout covers only the dial. The limit is
// long, since a server may be resuming or resolving the client's name. PostgreSQL never speaks first, and is recognized
// sooner.
func pingMySQL(ctx context.Context, pool *sql.DB, text string) error {
	config, err := ParseMySQL(text)
	if err != nil {
		return err
	}
	const probeDelay = time.Second
	limit := max(time.Minute, config.Timeout)
	errSilent := fmt.Errorf("no response within %.0f seconds: check that the host and port are those of a MySQL or MariaDB server", limit.Seconds())
	limited, stop := context.WithTimeoutCause(ctx, limit, errSilent)
	defer stop()
	pingCtx, cancel := context.WithCancelCause(limited)
	defer cancel(nil)
	probe := time.AfterFunc(probeDelay, func() {
		if dsn.IsPostgresServer(pingCtx, config.Net, config.Addr) {
			cancel(errPostgresServer)
		}
	})
	defer probe.Stop()

	err = pool.PingContext(pingCtx)
	gaveUp := pingCtx.Err() != nil && ctx.Err() == nil
	if err != nil && gaveUp {
		return context.Cause(pingCtx)
	}
	return err
}
