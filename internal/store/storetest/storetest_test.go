package storetest_test

import (
	"context"
	"database/sql"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/backends"
	"github.com/gorm-idempotency/idempotency/internal/store/storetest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// configs has what is specific to each database, by the name of its GORM dialect.
var configs = map[string]storetest.Config{
	"postgres": postgresConfig(),
	"mysql":    mysqlConfig(),
	"sqlite":   sqliteConfig(),
}

func TestContract(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		database := testdb.Of(t)
		run(t, database, configs[database.Name])
	})
}

func TestEveryBackendHasConfig(t *testing.T) {
	t.Parallel()
	for name := range backends.New(store.Table{Name: store.DefaultTable}) {
		if _, ok := configs[name]; !ok {
			t.Errorf("got no config for the backend %q, want one", name)
		}
	}
}

func run(t *testing.T, database testdb.Database, config storetest.Config) {
	config.NewStore = func(table store.Table) store.Store { return backends.New(table)[database.Name] }
	config.NewDatabase = func(t *testing.T) gorm.Dialector { return database.Dialector(database.DSN(t)) }
	if config.CreateInbox == nil {
		config.CreateInbox = createInbox
	}
	storetest.Run(t, config)
}

func createInbox(ctx context.Context, pool *sql.DB) error {
	return migrations.Up(ctx, pool, migrations.WithInbox())
}
