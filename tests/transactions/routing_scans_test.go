package transactions

import (
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgtype"
	"gorm.io/gorm"
	"gorm.io/gorm/clause"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// device has fields that only pgx can scan.
type device struct {
	ID      int
	Name    string
	Tags    []string       `gorm:"type:text[];->"`
	Moods   []string       `gorm:"type:mood[];->"`
	Sizes   []int32        `gorm:"type:int[];->"`
	Address netip.Addr     `gorm:"type:inet;->"`
	Serial  [16]byte       `gorm:"type:uuid;->"`
	Limits  map[string]int `gorm:"type:jsonb;->"`
	Secret  *quoted        `gorm:"type:bytea;->"`
}

// createDevices fills a table whose result exceeds what the plugin reads ahead.
func createDevices(t *testing.T, db *gorm.DB) {
	t.Helper()
	fixture.MustExec(t, db, `CREATE TYPE mood AS ENUM ('calm', 'Very, "sad"');
		CREATE TABLE devices AS SELECT id, 'd' || id AS name,
			CASE WHEN id % 5 <> 0 THEN ARRAY['NULL', 'a "b" \ {ż}', id::text] END AS tags,
			enum_range(NULL::mood) AS moods, ARRAY[id, 1] AS sizes, '10.0.0.0'::inet + id AS address,
			md5(id::text)::uuid AS serial, jsonb_build_object('max', id) AS limits, convert_to('\x' || id, 'UTF8') AS secret
		FROM generate_series(1, 400) AS id`)
}

// deviceQueries read every device.
var deviceQueries = map[string]func(db *gorm.DB, devices *[]device) error{
	"FOR UPDATE": func(db *gorm.DB, devices *[]device) error {
		return db.Clauses(fixture.ForUpdate).Order("id").Find(devices).Error
	},
	"function": func(db *gorm.DB, devices *[]device) error { return db.Order("reverse(name)").Find(devices).Error },
	"RETURNING": func(db *gorm.DB, devices *[]device) error {
		err := db.Model(devices).Clauses(clause.Returning{}).Where("true").Update("name", gorm.Expr("name")).Error
		slices.SortFunc(*devices, func(a, b device) int { return a.ID - b.ID })
		return err
	},
	"RETURNING a few columns": func(db *gorm.DB, devices *[]device) error {
		err := db.Raw("UPDATE devices SET name = name WHERE id > ? RETURNING id, serial, limits", 0).Scan(devices).Error
		slices.SortFunc(*devices, func(a, b device) int { return a.ID - b.ID })
		return err
	},
	"statements in the loop": func(db *gorm.DB, devices *[]device) error {
		rows, err := db.Model(&device{}).Order("id").Rows()
		if err != nil {
			return err
		}
		defer rows.Close()
		for rows.Next() {
			var d device
			if len(*devices)%7 == 0 {
				err = db.Exec("SELECT 1").Error
			}
			if err := errors.Join(err, db.ScanRows(rows, &d)); err != nil {
				return err
			}
			*devices = append(*devices, d)
		}
		return rows.Err()
	},
}

func assertSameDevices(t *testing.T, db *gorm.DB, query func(*gorm.DB, *[]device) error, want []device) {
	t.Helper()
	var got []device
	if err := query(db, &got); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %d devices and the error %v, want the %d of plain GORM", len(got), err, len(want))
	}
}

func TestQueryScansWhatItScansInPlainGORM(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		createDevices(t, db)
		for name, query := range deviceQueries {
			t.Run(name, func(t *testing.T) {
				var want []device
				fixture.RequireNoError(t, query(db, &want))
				fixture.RequireNoError(t, fixture.ViaDo(db, name, func(tx *gorm.DB) error {
					store := db.WithContext(tx.Statement.Context)
					assertSameDevices(t, tx, query, want)
					assertSameDevices(t, store, query, want)
					return store.Transaction(func(own *gorm.DB) error {
						assertSameDevices(t, own, query, want)
						return nil
					})
				}))
			})
		}
	}, testdb.PostgreSQL)
}

func TestFanOutScansWhatItScansInPlainGORM(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		createDevices(t, db)
		find := func(db *gorm.DB, devices *[]device) error { return db.Order("id").Find(devices).Error }
		var want []device
		fixture.RequireNoError(t, find(db, &want))
		fixture.RequireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			return fixture.RunConcurrently(4, func(int) error {
				assertSameDevices(t, db.WithContext(tx.Statement.Context), find, want)
				return nil
			})
		}))
	}, testdb.PostgreSQL)
}

func TestScanOfBufferedRowsNeedsFewStatements(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, trace := fixture.OpenTraced(t, fixture.DBOptions{})
		createDevices(t, db)
		for columns, limit := range map[string]int{"id, name": 0, "id, tags": 1} {
			trace.Drain()
			fixture.RequireNoError(t, fixture.ViaDo(db, columns, func(tx *gorm.DB) error {
				return tx.Select(columns).Clauses(fixture.ForUpdate).Find(&[]device{}).Error
			}))
			if got := strings.Count(strings.Join(trace.Drain(), "\n"), "json_array_elements_text("); got > limit {
				t.Errorf("%s: got %d further queries, want at most %d", columns, got, limit)
			}
		}
	}, testdb.PostgreSQL)
}

func TestScanErrorOfABufferedRowIsThatOfPlainGORM(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		scan := func(db *gorm.DB) error { return db.Raw("SELECT ARRAY[reverse('ab')]").Row().Scan(new([]int)) }
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			if got, want := scan(tx), scan(db.WithContext(idempotency.WithoutScope(t.Context()))); want == nil || fmt.Sprint(got) != want.Error() {
				t.Errorf("got %v, want %v", got, want)
			}
			return fixture.WriteOrder(tx)
		}))
	}, testdb.PostgreSQL)
}

// keyVersion reads the version of an encryption key whenever it is converted.
type keyVersion struct {
	db   *gorm.DB
	seen int
}

func (k *keyVersion) read() error {
	return k.db.Raw("SELECT balance FROM wallets WHERE id = 1").Scan(&k.seen).Error
}

func (k *keyVersion) Value() (driver.Value, error) { return "e", k.read() }

func (k *keyVersion) Scan(any) error { return k.read() }

func TestQueryOfAScannerOrValuerSeesTheHandlersWrites(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenWallets(t, fixture.DBOptions{MaxConns: 1})
		fixture.RequireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			fixture.MustExec(t, tx, "UPDATE wallets SET balance = 2")
			for senderName, sender := range handlerHandles() {
				for readerName, reader := range handlerHandles() {
					valuer := keyVersion{db: reader(db, tx)}
					scanner := valuer
					err := errors.Join(
						sender(db, tx).Exec("INSERT INTO orders (event) VALUES (?)", &valuer).Error,
						sender(db, tx).Raw("SELECT event FROM orders").Row().Scan(&scanner),
					)
					if err != nil || valuer.seen != 2 || scanner.seen != 2 {
						t.Errorf("%s and %s: got the versions %d and %d and the error %v, want 2", senderName, readerName, valuer.seen, scanner.seen, err)
					}
				}
			}
			return nil
		}))
	})
}

// secretVersion has methods whose names resemble those of pgx's own types.
type secretVersion struct{ *keyVersion }

func (secretVersion) LogValue() slog.Value { return slog.StringValue("secret") }

func (secretVersion) PlainValue() (string, error) { return "e", nil }

func TestQueryOfAValuerWithOtherMethodsSeesTheHandlersWrites(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenWallets(t, fixture.DBOptions{})
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			fixture.MustExec(t, tx, "UPDATE wallets SET balance = 2")
			valuer := secretVersion{&keyVersion{db: fixture.GlobalHandle(db, tx)}}
			fixture.MustExec(t, tx, "INSERT INTO orders (event) VALUES (?)", valuer)
			if valuer.seen != 2 {
				t.Errorf("got the version %d, want 2", valuer.seen)
			}
			return nil
		}))
	})
}

// Another goroutine's statement is running for much of the time.
func TestQueryOfAScannerOrValuerJoinsInAFanOut(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenWallets(t, fixture.DBOptions{})
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			fixture.MustExec(t, tx, "UPDATE wallets SET balance = 2")
			store := db.WithContext(tx.Statement.Context)
			return fixture.RunConcurrently(100, func(int) error {
				valuer := keyVersion{db: store}
				scanner := valuer
				err := store.Raw("SELECT 'x' FROM wallets WHERE id = 1 AND 'e' = ?", &valuer).Row().Scan(&scanner)
				if valuer.seen != 2 || scanner.seen != 2 {
					t.Errorf("got the versions %d and %d, want 2", valuer.seen, scanner.seen)
				}
				return err
			})
		}))
	})
}

// queryingJSON is decoded inside pgx, which has the connection meanwhile.
type queryingJSON struct{}

var jsonHandles sync.Map // Its keys are the texts that queryingJSON receives.

func (*queryingJSON) UnmarshalJSON(text []byte) error {
	db, _ := jsonHandles.Load(string(text))
	return db.(*gorm.DB).Find(&[]fixture.Order{}).Error
}

func TestQueryFromInsideTheDriverDoesNotHang(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			store := db.WithContext(tx.Statement.Context)
			jsonHandles.Store("1", store)
			return errors.Join(
				store.Raw("SELECT '1'::json").Row().Scan(new(queryingJSON)),
				store.Raw("SELECT reverse('1')::json").Row().Scan(new(queryingJSON)),
			)
		}))
	}, testdb.PostgreSQL)
}

type typeReader struct{ rows *sql.Rows }

func (r *typeReader) Scan(any) error {
	_, err := r.rows.ColumnTypes()
	return err
}

// go-sqlite3 lets a Scanner use its rows. The driver does not matter inside a handler, whose rows are the plugin's.
func TestScannerCanReadTheColumnTypesOnSQLite(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			rows := openRows(t, tx, "SELECT 1")
			defer rows.Close()
			rows.Next()
			return rows.Scan(&typeReader{rows: rows})
		}))
	}, testdb.SQLite)
}

// Value has no context, so a field's lookup of its key has none either.
func TestValuerWithoutAContextJoinsWithItsStatement(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenWallets(t, fixture.DBOptions{})
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			fixture.MustExec(t, tx, "UPDATE wallets SET balance = 2")
			return fixture.RunConcurrently(4, func(int) error {
				valuer := keyVersion{db: db}
				err := db.WithContext(tx.Statement.Context).Exec("INSERT INTO orders (event) VALUES (?)", &valuer).Error
				if valuer.seen != 2 {
					t.Errorf("got the version %d, want 2", valuer.seen)
				}
				return err
			})
		}))
	}, testdb.GoroutineFallback)
}

// valuerFunc is a driver.Valuer that calls a function.
type valuerFunc func() error

func (f valuerFunc) Value() (driver.Value, error) { return "e", f() }

// The handler's first write waits for a worker's read, so the query of that read's Valuer must not wait for the write.
func TestValuerOfAWorkersReadDoesNotHang(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		entered := make(chan struct{})
		enter := sync.OnceFunc(func() { close(entered) })
		valuer := valuerFunc(func() error {
			enter()
			time.Sleep(50 * time.Millisecond) // The handler's write arrives meanwhile.
			return db.Find(&[]fixture.Order{}).Error
		})
		read := make(chan error, 1)
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			go func() { read <- db.Find(&[]fixture.Order{}, "event = ?", valuer).Error }()
			<-entered
			return fixture.WriteOrder(tx)
		}))
		fixture.RequireNoError(t, <-read)
	}, testdb.GoroutineFallback)
}

// Without the parameter's type, pgx would send the time.Time of Value in UTC.
func TestPgxEncodesItsOwnTypes(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := fixture.WithParameter(testdb.Of(t).DSN(t), "default_query_exec_mode", "exec")
		db := fixture.OpenDB(t, fixture.DBOptions{Dialector: fixture.UnpipelinedDialector(t, dsn)})
		date := pgtype.Date{Time: time.Date(2027, 1, 9, 0, 0, 0, 0, time.FixedZone("CET", 3600)), Valid: true}
		type birthday struct{ pgtype.Date }
		send := func(db *gorm.DB) string {
			return fixture.QueryValue[string](t, db, "SELECT concat_ws(' ', CAST(? AS date), CAST(? AS date), CAST(? AS date))", date, &date, birthday{date})
		}
		want := send(db)
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			if got := send(tx); got != want {
				t.Errorf("got %s, want %s", got, want)
			}
			return nil
		}))
	}, testdb.PostgreSQL)
}
