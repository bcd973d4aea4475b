package databases_test

import (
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
func (k kind) unmigrated(t *testing.T, dsn, table string) (*gorm.DB, *sql.DB) {
	t.Helper()
	db := k.connect(t, dsn, idempotency.Config{Table: table})
	pool, err := db.DB()
	ok(t, err)
	return db, pool
}

// assertProcessedOnce delivers a fixed event twice, and checks that it has been processed exactly once.
func servesOneEvent(t *testing.T, db *gorm.DB) {
	t.Helper()
	ok(t, db.AutoMigrate(&Order{}))
	for range 2 {
		_, err := idempotency.Do(db, "shop", "evt_1", nil, order("evt_1"))
		ok(t, err)
	}
	holds(t, db, 1, 1)
}

func wantApplied(t *testing.T, pool *sql.DB, want bool, opts ...migrations.Option) {
	t.Helper()
	list, err := migrations.Status(t.Context(), pool, opts...)
	ok(t, err)
	if len(list) != 1 || list[0].Applied() != want {
		t.Fatalf("got status %v, want one migration with Applied() = %t", list, want)
	}
	if want && time.Since(list[0].AppliedAt).Abs() > time.Hour {
		t.Fatalf("got AppliedAt = %v, want the current time", list[0].AppliedAt)
	}
}

func TestMigrationsUpAndDown(t *testing.T) {
	each(t, everywhere, func(t *testing.T, k kind) {
		for _, table := range []string{"", "Order"} { // ORDER is a reserved word in SQL.
			dsn := strings.Replace(k.dsn(t), "parseTime=true", "time_zone=%27-08:00%27", 1)
			db, pool := k.unmigrated(t, dsn, table)
			ctx := t.Context()
			changes := 0
			opts := []migrations.Option{migrations.WithTable(table), migrations.WithObserve(func(migrations.Change) { changes++ })}
			wantApplied(t, pool, false, opts...)
			ok(t, migrations.Down(ctx, pool, opts...))
			fails(t, migrations.Up(ctx, pool, migrations.WithPartitions(4)), idempotency.ErrUnsupported, "need PostgreSQL")
			if tables, err := db.Migrator().GetTables(); err != nil || len(tables) > 0 {
				t.Fatalf("before Up there are the tables %v: %v", tables, err)
			}
			ok(t, migrations.Up(ctx, pool, opts...))
			ok(t, migrations.Down(ctx, pool, opts...))
			wantApplied(t, pool, false, opts...)
			fails(t, migrations.Validate(ctx, pool, opts...), idempotency.ErrSchema, "")
			for range 2 {
				ok(t, migrations.Up(ctx, pool, opts...))
				servesOneEvent(t, db)
			}
			wantApplied(t, pool, true, opts...)
			ok(t, migrations.Validate(ctx, pool, opts...))
			if changes != 3 {
				t.Errorf("%d changes, want up, down and up", changes)
			}
			ok(t, db.Migrator().DropTable(&idempotency.IdempotencyKey{}))
			fails(t, migrations.Up(ctx, pool, opts...), idempotency.ErrSchema, "if somebody dropped the table")
		}
	})
}

func TestMigrationsOfManyAtOnce(t *testing.T) {
	each(t, shareable, func(t *testing.T, k kind) {
		for round := range 6 {
			dsn := k.dsn(t)
			db, _ := k.unmigrated(t, dsn, "")
			if round%2 == 0 { // If the table exists, the migration only reads until it records its version.
				ok(t, db.AutoMigrate(&idempotency.IdempotencyKey{}))
			}
			var all sync.WaitGroup
			start := make(chan struct{})
			errs := make([]error, 8)
			for i := range errs {
				_, pool := k.unmigrated(t, dsn, "")
				pool.SetMaxOpenConns(1)
				all.Go(func() {
					defer pool.Close()
					<-start
					errs[i] = migrations.Up(t.Context(), pool)
				})
			}
			close(start)
			all.Wait()
			ok(t, errors.Join(errs...))
			var versions int64
			ok(t, db.Table(migrations.DefaultVersionTable).Count(&versions).Error)
			if versions != 2 {
				t.Fatalf("%d versions are recorded, want 0 and 1", versions)
			}
		}
	})
}

// However the table was created, Up and AutoMigrate adopt it with its keys, and add no index.
func TestMigrationsByOtherWays(t *testing.T) {
	each(t, everywhere, func(t *testing.T, k kind) {
		for _, method := range []string{"AutoMigrate", "Up", "SQL", "Export"} {
			t.Run(method, func(t *testing.T) {
				db, pool := k.unmigrated(t, k.dsn(t), "event_keys")
				ctx := t.Context()
				dir := t.TempDir()
				opts := []migrations.Option{migrations.WithTable("event_keys"), migrations.WithDialect(db.Name())}
				switch method {
				case "AutoMigrate":
					ok(t, db.AutoMigrate(&idempotency.IdempotencyKey{}))
				case "Up":
					ok(t, migrations.Up(ctx, pool, opts...))
				case "SQL":
					text, err := migrations.SQL(opts...)
					ok(t, err)
					for statement := range strings.SplitSeq(strings.TrimSpace(text+text), ";\n") {
						ok(t, db.Exec(statement).Error)
					}
					wantApplied(t, pool, true, opts...)
				case "Export":
					_, err := migrations.Export(dir, opts...)
					ok(t, err)
					_, err = migrations.Export(dir, append(opts, migrations.WithDialect("postgres"))...)
					fails(t, err, nil, "for another database")
					plain, err := goose.NewProvider(goose.Dialect(strings.Replace(db.Name(), "sqlite", "sqlite3", 1)), pool, os.DirFS(dir))
					ok(t, err)
					_, err = plain.Up(ctx)
					ok(t, err)
				}
				servesOneEvent(t, db)
				before, err := db.Migrator().GetIndexes("event_keys")
				ok(t, err)
				ok(t, db.AutoMigrate(&idempotency.IdempotencyKey{}))
				ok(t, migrations.Up(ctx, pool, opts...))
				servesOneEvent(t, db)
				if after, err := db.Migrator().GetIndexes("event_keys"); err != nil || len(after) != len(before) {
					t.Errorf("got %d indexes, %v; want %d", len(after), err, len(before))
				}
			})
		}
	})
}

func TestMigrationsWithASchema(t *testing.T) {
	each(t, onMySQL, func(t *testing.T, k kind) {
		other, _ := k.unmigrated(t, k.dsn(t), "")
		table := other.Migrator().CurrentDatabase() + ".keys"
		db, pool := k.unmigrated(t, k.dsn(t), table)
		ok(t, migrations.Up(t.Context(), pool, migrations.WithTable(table)))
		servesOneEvent(t, db)
		if !other.Migrator().HasTable("keys_goose_versions") {
			t.Error("the version table is not in the schema of the keys")
		}
	})
	_, err := migrations.SQL(migrations.WithDialect("sqlite"), migrations.WithTable("app.keys"))
	fails(t, err, idempotency.ErrUnsupported, "name the table alone")
}

// asRole creates a role with the given privileges on the database, and returns its DSN.
func asRole(t *testing.T, db *gorm.DB, dsn, privileges string) string {
	t.Helper()
	role := rand.Text()
	ok(t, db.Exec("CREATE USER '"+role+"'@localhost IDENTIFIED BY 'se/cr:et'").Error)
	ok(t, db.Exec("GRANT "+privileges+" ON * TO '"+role+"'@localhost").Error)
	return strings.Replace(dsn, "root", role+":se/cr:et", 1)
}

func TestMigrationsByARoleThatMayNotCreate(t *testing.T) {
	each(t, onMySQL, func(t *testing.T, k kind) {
		dsn := k.dsn(t)
		db, owner := k.unmigrated(t, dsn, "")
		_, reader := k.unmigrated(t, asRole(t, db, dsn, "SELECT"), "")
		fails(t, migrations.Up(t.Context(), reader), nil, "let a role migrate")
		ok(t, migrations.Up(t.Context(), owner))
		ok(t, migrations.Up(t.Context(), reader))
		fails(t, migrations.Down(t.Context(), reader), nil, "let a role migrate")
		wantApplied(t, reader, true)
	})
}
