package operations

import (
	"slices"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// AutoMigrate and the goose migrations create the same table under any name, apart from storage parameters. Neither
// changes a table that the other created, and a second run is a no-op.
func TestAutoMigrateMatchesMigrations(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		autoMigrate := func(t *testing.T, db *gorm.DB, _ string) {
			t.Helper()
			fixture.RequireNoError(t, db.AutoMigrate(&idempotency.IdempotencyKey{}))
		}
		up := func(t *testing.T, db *gorm.DB, table string) {
			t.Helper()
			pool, err := db.DB()
			fixture.RequireNoError(t, err)
			fixture.RequireNoError(t, migrations.Up(t.Context(), pool, migrations.WithTable(table)))
		}
		tables := []string{"idempotency_keys", "Keys_2"}
		if testdb.Of(t).Has(testdb.PostgreSQL) {
			tables = append(tables, "app.keys")
		}
		for _, table := range tables {
			var first string
			for name, steps := range map[string][]func(*testing.T, *gorm.DB, string){
				"goose first": {up, autoMigrate},
				"GORM first":  {autoMigrate, autoMigrate, up, autoMigrate},
			} {
				db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Table: table}})
				fixture.MustExec(t, db, "DROP TABLE idempotency_keys")
				fixture.MustExec(t, db, "DROP TABLE IF EXISTS idempotency_goose_version")
				if schema, _, qualified := strings.Cut(table, "."); qualified {
					fixture.MustExec(t, db, "CREATE SCHEMA "+schema)
				}
				for i, step := range steps {
					step(t, db, table)
					got := describeKeysTable(t, db, table)
					if first == "" {
						first = got
					}
					if got != first {
						t.Errorf("%s, %s, after step %d: got table\n%s\nwant\n%s", table, name, i, got, first)
					}
				}
				fixture.RequireNoError(t, idempotency.CheckSchema(t.Context(), db))
				fixture.RequireProcessed(t, db, "e")
				fixture.RequireReplay(t, db, "e")
			}
		}
	})
}

// describeKeysTable lists a table's columns and indexes.
func describeKeysTable(t *testing.T, db *gorm.DB, table string) string {
	t.Helper()
	if testdb.Of(t).Has(testdb.PostgreSQL) {
		return describePostgresTable(t, db, `"`+strings.ReplaceAll(table, ".", `"."`)+`"`)
	}
	query := fixture.PerDatabase[string]{
		MySQL: `SELECT CONCAT_WS(' ', column_name, column_type, is_nullable, column_default)
			FROM information_schema.columns WHERE table_schema = DATABASE() AND table_name = ?
			UNION ALL SELECT CONCAT_WS(' ', index_name, non_unique, seq_in_index, column_name)
			FROM information_schema.statistics WHERE table_schema = DATABASE() AND table_name = ?`,
		SQLite: `SELECT concat_ws(' ', name, lower(type), "notnull", dflt_value, pk) FROM pragma_table_info(?)
			UNION ALL SELECT concat_ws(' ', l.name, l."unique", i.seqno, i.name)
			FROM pragma_index_list(?) AS l, pragma_index_info(l.name) AS i`,
	}
	var lines []string
	fixture.RequireNoError(t, db.Raw(query.Of(t), table, table).Scan(&lines).Error)
	slices.Sort(lines)
	return strings.Join(lines, "\n")
}

// describePostgresTable lists a table's columns, constraints and indexes from pg_catalog.
func describePostgresTable(t *testing.T, db *gorm.DB, table string) string {
	t.Helper()
	return fixture.QueryValue[string](t, db, `SELECT string_agg(line, E'\n' ORDER BY line) FROM (
		SELECT format('column %s %s %s collation %s not null %s default %s', a.attnum, a.attname, format_type(a.atttypid, a.atttypmod),
		              a.attcollation, a.attnotnull, pg_get_expr(d.adbin, d.adrelid))
		FROM pg_attribute a LEFT JOIN pg_attrdef d ON d.adrelid = a.attrelid AND d.adnum = a.attnum
		WHERE a.attrelid = ?::text::regclass AND a.attnum > 0 AND NOT a.attisdropped
		UNION ALL SELECT format('constraint %s %s', conname, pg_get_constraintdef(oid)) FROM pg_constraint
		WHERE conrelid = ?::text::regclass AND contype <> 'n'
		UNION ALL SELECT pg_get_indexdef(indexrelid) FROM pg_index WHERE indrelid = ?::text::regclass) AS t (line)`, table, table, table)
}

// If the table is missing or unusable, CheckSchema and every call that depends on the broken part return ErrSchema,
// with the command to run. A caller's transaction stays usable. CheckSchema's own test covers more tables.
func TestUnusableTableReturnsErrSchema(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const create = `CREATE TABLE idempotency_keys (LIKE old INCLUDING ALL EXCLUDING INDEXES)`
		portable := map[string]string{
			"SELECT 1": "migrations",
			"CREATE TABLE idempotency_keys AS SELECT * FROM old":                                                "primary key (source, event_id)",
			"ALTER TABLE old RENAME TO idempotency_keys; ALTER TABLE idempotency_keys DROP COLUMN completed_at": "completed_at",
		}
		changes := fixture.PerDatabase[map[string]string]{
			MySQL:  portable,
			SQLite: portable,
			Postgres: map[string]string{
				`SELECT 1`: "migrations.Up",
				create:     "ADD PRIMARY KEY (source, event_id)",
				create + `; CREATE UNIQUE INDEX k ON idempotency_keys (source, event_id) WHERE claimed_at > '2020-01-01'`: "partial",
				create + `; ALTER TABLE idempotency_keys ADD PRIMARY KEY (source, event_id) DEFERRABLE`:                   "deferrable",
				create + `; ALTER TABLE idempotency_keys ADD PRIMARY KEY (source, event_id), DROP COLUMN completed_at`:    "completed_at",
			},
		}
		for change, wantText := range changes.Of(t) {
			advice := fixture.PerDatabase[string]{Postgres: "run the migrations", MySQL: wantText, SQLite: wantText}.Of(t)
			db := fixture.OpenDB(t, fixture.DBOptions{})
			fixture.MustExec(t, db, `ALTER TABLE idempotency_keys RENAME TO old`)
			for statement := range strings.SplitSeq(change, "; ") {
				fixture.MustExec(t, db, statement)
			}
			deliver := func(db *gorm.DB) error {
				_, err := idempotency.Do(db, "s", "e", nil, fixture.MustNotRun(t))
				return err
			}
			joined := db.Begin()
			for err, want := range map[error]string{
				idempotency.CheckSchema(t.Context(), db): wantText,
				deliver(db):                              advice,
				deliver(joined):                          advice,
			} {
				fixture.RequireError(t, err, idempotency.ErrSchema)
				if !strings.Contains(err.Error(), want) || !fixture.IsRedelivered(err) {
					t.Errorf("got error %q, want a retryable one that contains %q", err, want)
				}
			}
			fixture.RequireNoError(t, joined.Create(&fixture.Order{Event: "afterwards"}).Error)
			fixture.RequireNoError(t, joined.Commit().Error)
			fixture.RequirePoolIdle(t, db)
		}
	})
}
