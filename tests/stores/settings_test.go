package stores_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	mysqldriver "github.com/go-sql-driver/mysql"
	purego "github.com/libtnb/sqlite"
	"gorm.io/driver/mysql"
	"gorm.io/driver/postgres"
	"gorm.io/driver/sqlite"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"
	"gorm.io/gorm/schema"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// appSettings has everything with which an application configures GORM.
type appSettings struct {
	t   *testing.T
	dsn string

	plugin      idempotency.Config
	config      gorm.Config
	session     gorm.Session
	naming      schema.NamingStrategy
	postgres    postgres.Config
	mysql       mysql.Config
	mysqlDriver mysqldriver.Config
	sqlite      sqlite.Config
	pureSQLite  purego.Config
}

// settingGroup is one struct of appSettings.
type settingGroup struct {
	name     string
	of       func(*appSettings) any
	settings []setting

	// before and after, if set, surround the assignment of a field.
	before func(*appSettings)
	after  func(*appSettings)

	// backend is the name of the only backend that the struct applies to, or empty.
	backend string
}

var settingGroups = []settingGroup{
	{name: "gorm.Config", of: func(a *appSettings) any { return &a.config }, settings: gormConfigSettings},
	{name: "gorm.Session", of: func(a *appSettings) any { return &a.session }, settings: sessionSettings},
	{
		name:     "schema.NamingStrategy",
		of:       func(a *appSettings) any { return &a.naming },
		settings: namingSettings,
		after:    func(a *appSettings) { a.config.NamingStrategy = a.naming },
	},
	{name: "postgres.Config", of: func(a *appSettings) any { return &a.postgres }, settings: postgresSettings, backend: "postgres"},
	{name: "mysql.Config", of: func(a *appSettings) any { return &a.mysql }, settings: mysqlSettings, backend: "mysql"},
	{
		name:     "go-sql-driver.Config",
		of:       func(a *appSettings) any { return &a.mysqlDriver },
		settings: mysqlDriverSettings,
		before:   (*appSettings).parseMySQLDSN,
		after:    (*appSettings).openMySQLPool,
		backend:  "mysql",
	},
	{name: "sqlite.Config", of: func(a *appSettings) any { return &a.sqlite }, settings: sqliteSettings("sqlite3"), backend: "sqlite file"},
	{name: "libtnb.Config", of: func(a *appSettings) any { return &a.pureSQLite }, settings: sqliteSettings("sqlite"), backend: "sqlite file without cgo"},
}

func (g settingGroup) fieldsOf(a *appSettings) reflect.Value { return reflect.ValueOf(g.of(a)).Elem() }

// A field that a new version of GORM or of a driver adds fails this test until it has a case.
func TestEverySetting(t *testing.T) {
	t.Parallel()
	for _, group := range settingGroups {
		for field := range group.fieldsOf(&appSettings{}).Type().Fields() {
			isListed := slices.ContainsFunc(group.settings, func(s setting) bool { return s.field == field.Name })
			if field.IsExported() && !isListed {
				t.Errorf("%s has no case for the field %s", group.name, field.Name)
			}
		}
		for _, s := range group.settings {
			for _, b := range allDatabases {
				applies := group.backend == "" || group.backend == b.name
				if !applies || s.omitted != "" {
					continue
				}
				t.Run(b.name+"/"+group.name+"/"+s.field, func(t *testing.T) {
					t.Parallel()
					a := newAppSettings(t, b)
					a.apply(group, s)
					a.check(b, s)
				})
			}
		}
	}
}

func newAppSettings(t *testing.T, b backend) *appSettings {
	t.Helper()
	a := &appSettings{t: t, dsn: b.dsn(t), config: gorm.Config{Logger: logger.Discard}}
	a.postgres.DSN = a.dsn
	a.mysql.DSN = a.dsn
	a.sqlite.DSN = a.dsn
	a.pureSQLite.DSN = a.dsn
	return a
}

func (a *appSettings) apply(group settingGroup, s setting) {
	if group.before != nil {
		group.before(a)
	}
	value := s.value
	if compute, isComputed := value.(valueOf); isComputed {
		value = compute(a)
	}
	group.fieldsOf(a).FieldByName(s.field).Set(reflect.ValueOf(value))
	if s.with != nil {
		s.with(a)
	}
	if group.after != nil {
		group.after(a)
	}
}

func (a *appSettings) parseMySQLDSN() {
	config, err := mysqldriver.ParseDSN(a.dsn)
	requireNoError(a.t, err)
	a.mysqlDriver = *config
}

func (a *appSettings) openMySQLPool() {
	connector, err := mysqldriver.NewConnector(&a.mysqlDriver)
	requireNoError(a.t, err)
	a.mysql.Conn = sql.OpenDB(connector)
}

func (a *appSettings) check(b backend, s setting) {
	t := a.t
	dialectors := map[string]gorm.Dialector{
		"postgres":                postgres.New(a.postgres),
		"mysql":                   mysql.New(a.mysql),
		"sqlite file":             sqlite.New(a.sqlite),
		"sqlite file without cgo": purego.New(a.pureSQLite),
	}
	db, err := gorm.Open(dialectors[b.name], &a.config)
	requireNoError(t, err)
	pool, err := db.DB()
	requireNoError(t, err)
	defer pool.Close()
	shop := configuredShop{
		t:        t,
		db:       func() *gorm.DB { return db.Session(&a.session) },
		observer: b.connect(t, a.dsn, idempotency.Config{}),
	}
	if len(db.Plugins) == 0 {
		requireNoError(t, db.Use(idempotency.New(testdb.Configure(t, a.plugin))))
	}
	requireNoError(t, migrations.Up(t.Context(), pool, migrations.WithInbox()))

	if s.rejection != "" {
		shop.requireRejection(s.rejection)
		return
	}
	shop.autoMigrate()
	shop.deliver()
	if s.modelLimit == "" {
		shop.readModel()
	}
	shop.processInbox()
	shop.sweep()
	shop.useTools()
}

// configuredShop is an application with one setting. Each step builds on the previous one.
type configuredShop struct {
	t *testing.T

	// db returns a new session, because one that is Initialized accumulates its conditions.
	db func() *gorm.DB

	// observer has GORM's default settings.
	observer *gorm.DB
}

// Sale is a model that can be inserted without RETURNING.
type Sale struct {
	Ref string `gorm:"primaryKey;size:64"`
}

const saleID = "größe_1"

func (s configuredShop) requireRejection(text string) {
	_, err := idempotency.Do(s.db(), "shop", saleID, nil, func(*gorm.DB) error { return nil })
	assertError(s.t, err, idempotency.ErrUnsupported, text)
	_, err = idempotency.Lookup(s.t.Context(), s.db(), "shop", saleID)
	assertError(s.t, err, idempotency.ErrUnsupported, text)
	_, err = idempotency.NewSweeper(s.db(), idempotency.SweeperConfig{})
	assertError(s.t, err, idempotency.ErrUnsupported, text)
	_, err = inbox.New(s.db(), inbox.Config{})
	assertError(s.t, err, idempotency.ErrUnsupported, text)
	s.requireKeys(0)
}

// autoMigrate checks that AutoMigrate leaves the migrations' table unchanged, and creates the same table by itself.
func (s configuredShop) autoMigrate() {
	want := s.describeTable()
	requireNoError(s.t, s.db().AutoMigrate(&Sale{}, &idempotency.IdempotencyKey{}))
	s.requireEqual("the migrated table", s.describeTable(), want)

	requireNoError(s.t, s.observer.Exec("DROP TABLE idempotency_keys").Error)
	requireNoError(s.t, s.db().AutoMigrate(&idempotency.IdempotencyKey{}))
	s.requireEqual("the new table", s.describeTable(), want)
	requireNoError(s.t, idempotency.CheckSchema(s.t.Context(), s.db()))
}

func (s configuredShop) describeTable() string {
	queries := map[string]string{
		"postgres": `SELECT concat_ws(' ', column_name, data_type, is_nullable, column_default) FROM information_schema.columns WHERE table_name = @table
			UNION ALL SELECT indexdef FROM pg_indexes WHERE tablename = @table`,
		"mysql": `SELECT CONCAT_WS(' ', column_name, column_type, is_nullable) FROM information_schema.columns WHERE table_schema = DATABASE() AND table_name = @table
			UNION ALL SELECT CONCAT_WS(' ', index_name, column_name) FROM information_schema.statistics WHERE table_schema = DATABASE() AND table_name = @table`,
		"sqlite": `SELECT name || ' ' || lower(type) FROM pragma_table_info(@table) UNION ALL SELECT name FROM pragma_index_list(@table)`,
	}
	var lines []string
	requireNoError(s.t, s.observer.Raw(queries[s.observer.Name()], sql.Named("table", "idempotency_keys")).Scan(&lines).Error)
	slices.Sort(lines)
	return strings.Join(lines, "\n")
}

// sell returns a handler that writes through tx, and through the application's own handle.
func (s configuredShop) sell(ref string, result error) func(*gorm.DB) error {
	return func(tx *gorm.DB) error {
		return errors.Join(
			tx.Create(&Sale{Ref: ref + " tx"}).Error,
			s.db().Create(&Sale{Ref: ref + " store"}).Error,
			idempotency.Respond(tx, 201, ref),
			result,
		)
	}
}

func (s configuredShop) deliver() {
	db := s.db() // The plugin must leave no condition in a handle that it is given repeatedly.
	declined := errors.New("declined")
	_, err := idempotency.Do(db, "shop", saleID, nil, s.sell("single", declined))
	assertError(s.t, err, declined, "")
	s.requireKeys(0)
	s.requireSales(0)

	for _, wantReplayed := range []bool{false, true} {
		result, err := idempotency.Do(db, "shop", saleID, nil, s.sell("single", nil))
		requireNoError(s.t, err)
		s.requireEqual("Replayed", result.Replayed, wantReplayed)
		s.requireEqual("the response", fmt.Sprint(result.Status, " ", string(result.Body)), `201 "single"`)

		requireNoError(s.t, db.Transaction(func(tx *gorm.DB) error {
			_, err := idempotency.Do(tx, "shop", "joined", nil, s.sell("joined", nil))
			return err
		}))
		_, err = idempotency.DoBatch(db, "shop", []idempotency.Event{{ID: "batched"}}, func(tx *gorm.DB, _ []idempotency.Event) error {
			return tx.Create(&[]Sale{{Ref: "batched 1"}, {Ref: "batched 2"}}).Error
		})
		requireNoError(s.t, err)
	}
	_, err = idempotency.Do(db, "shop", saleID, []byte("other"), s.sell("other", nil))
	assertError(s.t, err, idempotency.ErrDigestMismatch, "")
	s.requireKeys(3)
	s.requireSales(6)
}

// readModel also inserts a copy of the key, as a move to another database does.
func (s configuredShop) readModel() {
	want, err := idempotency.Lookup(s.t.Context(), s.db(), "shop", saleID)
	requireNoError(s.t, err)
	var key idempotency.IdempotencyKey
	requireNoError(s.t, s.db().Where(&idempotency.IdempotencyKey{Source: "shop", EventID: saleID}).Take(&key).Error)
	describe := func(key *idempotency.IdempotencyKey) string {
		return fmt.Sprintf("%s %s %x %d %s %v %v", key.Source, key.EventID, key.PayloadDigest, *key.ResponseStatus, key.ResponseRaw,
			key.ClaimedAt.UTC(), key.ExpiresAt.UTC())
	}
	s.requireEqual("the model's ID", key.EventID, saleID)
	s.requireEqual("the model", describe(&key), describe(want))

	key.EventID = "copy"
	requireNoError(s.t, s.db().Create(&key).Error)
	copied, err := idempotency.Replay(s.db(), "shop", "copy", nil)
	requireNoError(s.t, err)
	s.requireEqual("the copy's response", string(copied.Body), `"single"`)
	s.requireEqual("the copy's claim time", copied.ClaimedAt.UTC(), want.ClaimedAt.UTC())
	requireNoError(s.t, s.db().Delete(&key).Error)
	s.requireKeys(3)
}

func (s configuredShop) processInbox() {
	in, err := inbox.New(s.db(), inbox.Config{})
	requireNoError(s.t, err)
	in.Handle("shop", func(tx *gorm.DB, m inbox.Message) error { return s.sell(string(m.Body), nil)(tx) })
	for range 2 {
		requireNoError(s.t, in.Add(s.db(), inbox.Message{Source: "shop", ID: "queued", OrderingKey: "customer", Body: []byte("queued")}))
		requireNoError(s.t, in.RunOnce(s.t.Context()))
	}
	stats, err := in.Stats(s.t.Context())
	requireNoError(s.t, err)
	s.requireEqual("the inbox", stats, inbox.Stats{})
	s.requireKeys(4)
	s.requireSales(8)
}

func (s configuredShop) sweep() {
	sweeper, err := idempotency.NewSweeper(s.db(), idempotency.SweeperConfig{})
	requireNoError(s.t, err)
	gormtest.AgeKeys(s.t, s.db(), 30*24*time.Hour-time.Hour)
	_, err = sweeper.Sweep(s.t.Context())
	requireNoError(s.t, err)
	s.requireKeys(4)

	gormtest.AgeKeys(s.t, s.db(), 2*time.Hour)
	_, err = sweeper.Sweep(s.t.Context())
	requireNoError(s.t, err)
	s.requireKeys(0)
}

func (s configuredShop) useTools() {
	report, err := doctor.Inspect(s.t.Context(), s.db())
	requireNoError(s.t, err)
	for _, finding := range report.Findings {
		if finding.Severity == doctor.Critical {
			s.t.Errorf("got the finding %+v", finding)
		}
	}
	gormtest.CrashPoints(s.t, s.db(), func(ctx context.Context, db *gorm.DB, event int) (any, error) {
		id := fmt.Sprint("crash ", event)
		_, err := idempotency.Do(db.WithContext(ctx), "shop", id, nil, func(tx *gorm.DB) error { return tx.Create(&Sale{Ref: id}).Error })
		return nil, err
	})
}

func (s configuredShop) requireKeys(want int64) {
	s.t.Helper()
	var got int64
	requireNoError(s.t, s.observer.Table("idempotency_keys").Count(&got).Error)
	s.requireEqual("the number of keys", got, want)
}

func (s configuredShop) requireSales(want int64) {
	s.t.Helper()
	var got int64
	requireNoError(s.t, s.db().Model(&Sale{}).Count(&got).Error)
	s.requireEqual("the number of sales", got, want)
}

func (s configuredShop) requireEqual(what string, got, want any) {
	s.t.Helper()
	if got != want {
		s.t.Fatalf("%s: got\n%v\nwant\n%v", what, got, want)
	}
}
