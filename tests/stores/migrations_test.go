package stores_test

import (
	"cmp"
	"crypto/rand"
	"database/sql"
	"errors"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/pressly/goose/v3"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// unmigrated connects to a database without creating any tables.
func (b backend) unmigrated(t *testing.T, dsn, table string) (*gorm.DB, *sql.DB) {
	t.Helper()
	db := b.connect(t, dsn, idempotency.Config{Table: table})
	pool, err := db.DB()
	requireNoError(t, err)
	return db, pool
}

// assertProcessedOnce delivers a fixed event twice, and checks that it has been processed exactly once.
func assertProcessedOnce(t *testing.T, db *gorm.DB) {
	t.Helper()
	requireNoError(t, db.AutoMigrate(&Order{}))
	for range 2 {
		_, err := idempotency.Do(db, "shop", "evt_1", nil, createOrder("evt_1"))
		requireNoError(t, err)
	}
	assertCounts(t, db, 1, 1)
}

func requireApplied(t *testing.T, pool *sql.DB, want bool, opts ...migrations.Option) {
	t.Helper()
	list, err := migrations.Status(t.Context(), pool, opts...)
	requireNoError(t, err)
	if len(list) != 2 || list[0].Applied() != want || list[1].Applied() != want {
		t.Fatalf("got status %v, want two migrations with Applied() = %t", list, want)
	}
	if want && time.Since(list[0].AppliedAt).Abs() > time.Hour {
		t.Fatalf("got AppliedAt = %v, want the current time", list[0].AppliedAt)
	}
}

func TestMigrationsUpAndDown(t *testing.T) {
	forEachBackend(t, mysqlAndSQLite, func(t *testing.T, b backend) {
		for _, table := range []string{"", "Order"} { // ORDER is a reserved word in SQL.
			dsn := strings.Replace(b.dsn(t), "parseTime=true", "time_zone=%27-08:00%27", 1)
			db, pool := b.unmigrated(t, dsn, table)
			ctx := t.Context()
			changes := 0
			opts := []migrations.Option{migrations.WithTable(table), migrations.WithObserve(func(migrations.Change) { changes++ })}
			requireApplied(t, pool, false, opts...)
			requireNoError(t, migrations.Down(ctx, pool, opts...))
			assertError(t, migrations.Up(ctx, pool, migrations.WithPartitions(4)), idempotency.ErrUnsupported, "requires PostgreSQL")
			if tables, err := db.Migrator().GetTables(); err != nil || len(tables) > 0 {
				t.Fatalf("before Up there are the tables %v: %v", tables, err)
			}
			requireNoError(t, migrations.Up(ctx, pool, opts...))
			failuresTable := cmp.Or(table, "idempotency_keys") + "_failures"
			hadFailuresTable := db.Migrator().HasTable(failuresTable)
			requireNoError(t, migrations.Down(ctx, pool, opts...))
			if !hadFailuresTable || db.Migrator().HasTable(failuresTable) {
				t.Fatalf("Up must create %s, and Down must drop it", failuresTable)
			}
			requireNoError(t, migrations.Validate(ctx, pool, opts...))
			requireNoError(t, migrations.Down(ctx, pool, opts...))
			requireApplied(t, pool, false, opts...)
			assertError(t, migrations.Validate(ctx, pool, opts...), idempotency.ErrSchema, "")
			for range 2 {
				requireNoError(t, migrations.Up(ctx, pool, opts...))
				assertProcessedOnce(t, db)
			}
			requireApplied(t, pool, true, opts...)
			requireNoError(t, migrations.Validate(ctx, pool, opts...))
			if changes != 6 {
				t.Errorf("%d changes, want up, down and up for each migration", changes)
			}
			requireNoError(t, db.Migrator().DropTable(&idempotency.IdempotencyKey{}))
			assertError(t, migrations.Up(ctx, pool, opts...), idempotency.ErrSchema, "if the table was dropped")
		}
	})
}

func TestConcurrentMigrationsOnMySQLAndSQLite(t *testing.T) {
	forEachBackend(t, sharedBackends, func(t *testing.T, b backend) {
		for round := range 6 {
			dsn := b.dsn(t)
			db, _ := b.unmigrated(t, dsn, "")
			if round%2 == 0 { // If the table exists, the migration only reads until it records its version.
				requireNoError(t, db.AutoMigrate(&idempotency.IdempotencyKey{}))
			}
			var all sync.WaitGroup
			start := make(chan struct{})
			errs := make([]error, 8)
			for i := range errs {
				_, pool := b.unmigrated(t, dsn, "")
				pool.SetMaxOpenConns(1)
				all.Go(func() {
					defer pool.Close()
					<-start
					errs[i] = migrations.Up(t.Context(), pool)
				})
			}
			close(start)
			all.Wait()
			requireNoError(t, errors.Join(errs...))
			var versions int64
			requireNoError(t, db.Table(migrations.DefaultVersionTable).Count(&versions).Error)
			if versions != 3 {
				t.Fatalf("%d versions are recorded, want 0, 1 and 2", versions)
			}
		}
	})
}

// However the table was created, Up and AutoMigrate adopt it with its keys, and add no index.
func TestMigrationsAdoptAnExistingTable(t *testing.T) {
	forEachBackend(t, mysqlAndSQLite, func(t *testing.T, b backend) {
		for _, method := range []string{"AutoMigrate", "Up", "SQL", "Export"} {
			t.Run(method, func(t *testing.T) {
				db, pool := b.unmigrated(t, b.dsn(t), "event_keys")
				ctx := t.Context()
				dir := t.TempDir()
				opts := []migrations.Option{migrations.WithTable("event_keys"), migrations.WithDialect(db.Name())}
				switch method {
				case "AutoMigrate":
					requireNoError(t, db.AutoMigrate(&idempotency.IdempotencyKey{}))
				case "Up":
					requireNoError(t, migrations.Up(ctx, pool, opts...))
				case "SQL":
					text, err := migrations.SQL(opts...)
					requireNoError(t, err)
					for statement := range strings.SplitSeq(strings.TrimSpace(text+text), ";\n") {
						requireNoError(t, db.Exec(statement).Error)
					}
					requireApplied(t, pool, true, opts...)
				case "Export":
					_, err := migrations.Export(dir, opts...)
					requireNoError(t, err)
					_, err = migrations.Export(dir, append(opts, migrations.WithDialect("postgres"))...)
					assertError(t, err, nil, "for a different database")
					plain, err := goose.NewProvider(goose.Dialect(strings.Replace(db.Name(), "sqlite", "sqlite3", 1)), pool, os.DirFS(dir))
					requireNoError(t, err)
					_, err = plain.Up(ctx)
					requireNoError(t, err)
				}
				assertProcessedOnce(t, db)
				before, err := db.Migrator().GetIndexes("event_keys")
				requireNoError(t, err)
				requireNoError(t, db.AutoMigrate(&idempotency.IdempotencyKey{}))
				requireNoError(t, migrations.Up(ctx, pool, opts...))
				assertProcessedOnce(t, db)
				requireFailureRecorded(t, db, "event_keys_failures")
				if after, err := db.Migrator().GetIndexes("event_keys"); err != nil || len(after) != len(before) {
					t.Errorf("got %d indexes, %v; want %d", len(after), err, len(before))
				}
			})
		}
	})
}

func TestMigrationsWithASchema(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		other, _ := b.unmigrated(t, b.dsn(t), "")
		table := other.Migrator().CurrentDatabase() + ".keys"
		db, pool := b.unmigrated(t, b.dsn(t), table)
		requireNoError(t, migrations.Up(t.Context(), pool, migrations.WithTable(table)))
		assertProcessedOnce(t, db)
		requireFailureRecorded(t, db, table+"_failures")
		if !other.Migrator().HasTable("keys_goose_versions") {
			t.Error("the version table is not in the schema of the keys")
		}
	})
	_, err := migrations.SQL(migrations.WithDialect("sqlite"), migrations.WithTable("app.keys"))
	assertError(t, err, idempotency.ErrUnsupported, "omit the schema")
}

// asRole creates a role with the given privileges on the database, and returns its DSN.
func asRole(t *testing.T, db *gorm.DB, dsn, privileges string) string {
	t.Helper()
	role := rand.Text()
	requireNoError(t, db.Exec("CREATE USER '"+role+"'@localhost IDENTIFIED BY 'se/cr:et'").Error)
	requireNoError(t, db.Exec("GRANT "+privileges+" ON * TO '"+role+"'@localhost").Error)
	return strings.Replace(dsn, "root", role+":se/cr:et", 1)
}

func TestMigrationsWithoutCreatePrivilege(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		dsn := b.dsn(t)
		db, owner := b.unmigrated(t, dsn, "")
		_, reader := b.unmigrated(t, asRole(t, db, dsn, "SELECT"), "")
		assertError(t, migrations.Up(t.Context(), reader), nil, "run migrations as a role")
		requireNoError(t, migrations.Up(t.Context(), owner))
		requireNoError(t, migrations.Up(t.Context(), reader))
		assertError(t, migrations.Down(t.Context(), reader), nil, "run migrations as a role")
		requireApplied(t, reader, true)
	})
}
