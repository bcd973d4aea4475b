package connect

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	gormpostgres "gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/dsn"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

func openPostgres(text string) (*sql.DB, gorm.Dialector, error) {
	config, err := dsn.Parse(text)
	if errors.Is(err, dsn.ErrMalformed) { // PostgreSQL is the default, so the DSN may be meant for another database.
		return nil, nil, fmt.Errorf("%w. For MySQL, use mysql://user:password@host:3306/database or "+
			"user:password@tcp(host:3306)/database. For SQLite, use sqlite:PATH", err)
	}
	if err != nil {
		return nil, nil, err
	}
	if config.RuntimeParams["application_name"] == "" {
		config.RuntimeParams["application_name"] = "idempotency" // This appears in pg_stat_activity.
	}
	connector := &postgresConnector{}
	connector.Connector = stdlib.GetConnector(*config, stdlib.OptionAfterConnect(connector.track))
	pool := pipeline.OpenDB(connector) // For the demo's deliveries. Other statements are passed to pgx unchanged.
	return pool, gormpostgres.New(gormpostgres.Config{Conn: pool}), nil
}

// cancelTimeout limits how long an unresponsive server delays the exit.
const cancelTimeout = 5 * time.Second

// postgresConnector makes its pool's Close wait for the cancellation of interrupted statements. pgx sends that in the background.
// If the process exited first, the server would keep running the statement, with its locks and its snapshot.
type postgresConnector struct {
	driver.Connector

	mu sync.Mutex
	// cleanups has a channel for each connection, which pgx closes once it has nothing more to do for that connection.
	cleanups []chan struct{}
}

func (c *postgresConnector) track(_ context.Context, conn *pgx.Conn) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.cleanups = append(slices.DeleteFunc(c.cleanups, isClosed), conn.PgConn().CleanupDone())
	return nil
}

// Close implements io.Closer. The pool calls it after closing its connections.
func (c *postgresConnector) Close() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	timeout := time.After(cancelTimeout)
	for _, done := range c.cleanups {
		select {
		case <-done:
		case <-timeout:
			return nil // The command has its result already.
		}
	}
	return nil
}

func isClosed(done chan struct{}) bool {
	select {
	case <-done:
		return true
	default:
		return false
	}
}
