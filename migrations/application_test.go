package migrations_test

import (
	"context"
	"database/sql"
	"errors"
	"sync"
	"testing"
	"testing/fstest"

	"github.com/pressly/goose/v3"

	"github.com/gorm-idempotency/idempotency/migrations"
)

// An application uses goose's package-level functions, with SQL and Go migrations that have the same versions as the
// library's. It migrates before, after and concurrently with the library. The test is not parallel, because goose's
// package-level state is shared by the whole process.
func TestIndependentOfTheApplicationsGoose(t *testing.T) {
	defer goose.ResetGlobalMigrations()
	ctx := context.Background()
	var ran int
	goose.AddNamedMigrationContext("00002_application.go", func(context.Context, *sql.Tx) error {
		ran++
		return nil
	}, nil)
	goose.SetBaseFS(fstest.MapFS{
		"00001_widgets.sql":    {Data: []byte("-- +goose Up\nCREATE TABLE widgets (id int);\n-- +goose Down\nDROP TABLE widgets;\n")},
		"00002_application.go": {},
	})
	goose.SetLogger(goose.NopLogger())
	noError(t, goose.SetDialect("postgres"))
	for _, order := range []string{"application first", "library first", "concurrently"} {
		pool := openPool(t, emptyDatabase(t))
		application := func() {
			noError(t, errors.Join(goose.UpContext(ctx, pool, "."), goose.DownToContext(ctx, pool, ".", 0), goose.UpContext(ctx, pool, ".")))
		}
		library := func() {
			noError(t, errors.Join(migrations.Up(ctx, pool), migrations.Down(ctx, pool), migrations.Up(ctx, pool), migrations.Validate(ctx, pool)))
		}
		ran = 0
		switch order {
		case "application first":
			application()
			library()
		case "library first":
			library()
			application()
		default:
			var both sync.WaitGroup
			both.Go(application)
			both.Go(library)
			both.Wait()
		}
		noError(t, migrations.Validate(ctx, pool))
		assertEqual(t, order, queryLines(t, pool, relationsQuery),
			"public.goose_db_version\npublic.idempotency_goose_version\npublic.idempotency_keys\npublic.idempotency_keys_failures\npublic.widgets")
		if ran != 2 {
			t.Errorf("%s: the application's Go migration ran %d times, want 2", order, ran)
		}
	}
}
