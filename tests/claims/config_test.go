package claims

import (
	"database/sql"
	"errors"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"
	"gorm.io/gorm/utils/tests"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

type (
	pluginConfig  = idempotency.Config
	sourceConfigs = map[string]idempotency.SourceConfig
)

// A value that is meaningless, or would lose keys, is rejected with the name of its field. It is never treated as
// unset.
func TestInitializeNamesInvalidField(t *testing.T) {
	t.Parallel()
	custom := idempotency.Digest{Name: "own", Sum: idempotency.SHA256().Sum}
	db := fixture.OpenOffline(t)
	for field, configs := range map[string][]pluginConfig{
		"Retention": {{Retention: -1}, {Retention: time.Second - 1}, {Retention: math.MinInt64}},
		"Digest": {
			{Digest: idempotency.Digest{Sum: custom.Sum}}, {Digest: idempotency.Digest{Name: "mine"}},
			{Digest: idempotency.Digest{Name: "sha256", Sum: sumByLength}}, {Digest: idempotency.Digest{Name: `json["/a"]`, Sum: custom.Sum}},
			{Digest: idempotency.Digest{Name: strings.Repeat("n", 1025), Sum: custom.Sum}},
			{Digest: idempotency.JSONDigest("data")}, {Digest: idempotency.JSONDigest("/a", "")},
			{Digest: idempotency.JSONDigest("/a~2")}, {Digest: idempotency.JSONDigest("/\xff")},
		},
		"Table": {
			{Table: "."}, {Table: "a."}, {Table: ".a"}, {Table: "a.b.c"}, {Table: "a b"}, {Table: `a"b`}, {Table: "a;b"}, {Table: "ключи"}, {Table: "1a"},
			{Table: "a-b"}, {Table: strings.Repeat("t", 64)}, {Table: "t\x00"}, {Table: "t\n"},
		},
		`Sources[""]`:               {{Sources: sourceConfigs{"": {}}}},
		`Sources["a\x00"]`:          {{Sources: sourceConfigs{"a\x00": {}}}},
		`Sources["a"].RetryHorizon`: {{Sources: sourceConfigs{"a": {RetryHorizon: -1}}}},
		`Sources["a"].Retention`: {
			{Sources: sourceConfigs{"a": {Retention: -1}, "b": {Retention: -1}}},
			{Sources: sourceConfigs{"a": {Retention: 3 * fixture.Day, RetryHorizon: 3 * fixture.Day}}}, {Sources: sourceConfigs{"a": {RetryHorizon: 31 * fixture.Day}}},
		},
		`Sources["a"].Digest`: {
			{Sources: sourceConfigs{"a": {Digest: idempotency.Digest{Name: "x"}}}},
			{Digest: custom, Sources: sourceConfigs{"a": {Digest: idempotency.Digest{Name: "own", Sum: sumByLength}}}},
		},
	} {
		for _, c := range configs {
			err := db.Use(idempotency.New(c))
			var configErr *idempotency.ConfigError
			isExplained := errors.As(err, &configErr) && configErr.Field == field && configErr.Reason != ""
			if !isExplained || !strings.Contains(err.Error(), field) || len(err.Error()) > 400 {
				t.Errorf("%.100v: got %v, want the field %s and a reason", c, err, field)
			}
		}
	}
	fixture.RequireNoError(t, db.Use(idempotency.New(pluginConfig{}))) // A failed registration leaves no state behind.
}

// Omitted fields use their defaults, and meaningful boundary values are accepted.
func TestInitializeAcceptsBoundaryValues(t *testing.T) {
	t.Parallel()
	for _, c := range []pluginConfig{
		{Retention: time.Second, Wait: -1, MaxResponseBytes: -1, Table: "Keys_2", Digest: lengthDigest},
		{
			Retention:        math.MaxInt64,
			Wait:             math.MaxInt64,
			MaxResponseBytes: 1,
			Table:            strings.Repeat("s", 63) + "." + strings.Repeat("t", 63),
		},
		{Digest: idempotency.JSONDigest("/b~1c/0", "/a~0", "/")},
		{Sources: sourceConfigs{"stripe": {RetryHorizon: 3 * fixture.Day, Retention: 3*fixture.Day + 1, Wait: -1}, "shop": {}}},
	} {
		fixture.RequireNoError(t, fixture.OpenOffline(t).Use(idempotency.New(c)))
	}
}

// New copies the map of sources. One plugin can serve two databases and keeps their keys separate, while two handles on
// one pool share their keys.
func TestKeysAreScopedToDatabaseNotPlugin(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		retentions := sourceConfigs{"s": {Digest: idempotency.JSONDigest()}}
		plugin := idempotency.New(testdb.Configure(t, pluginConfig{Sources: retentions}))
		retentions["s"] = idempotency.SourceConfig{}
		openShared := func() *gorm.DB {
			db, err := gorm.Open(testdb.Of(t).Dialector(testdb.Of(t).DSN(t)), &gorm.Config{
				Logger:  logger.Discard,
				Plugins: map[string]gorm.Plugin{"keys": plugin},
			})
			fixture.RequireNoError(t, err)
			pool, err := db.DB()
			fixture.RequireNoError(t, err)
			t.Cleanup(func() { _ = pool.Close() })
			return db
		}
		first := openShared()
		second := openShared()
		pool, err := first.DB()
		fixture.RequireNoError(t, err)
		twin := fixture.OpenDB(t, fixture.DBOptions{
			Dialector: testdb.Of(t).PoolDialector(pool),
			Config:    pluginConfig{Sources: sourceConfigs{"s": {Digest: idempotency.JSONDigest()}}},
		})
		for i, test := range []struct {
			db       *gorm.DB
			body     string
			replayed bool
		}{
			{db: first, body: `{"a":1}`, replayed: false},
			{db: second, body: `{"a":1}`, replayed: false},
			{db: first, body: `{ "a": 1 }`, replayed: true},
			{db: twin, body: `{"a":1}`, replayed: true},
		} {
			if result, err := idempotency.Do(test.db, "s", "e", []byte(test.body), fixture.NoopHandler); err != nil || result.Replayed != test.replayed {
				t.Errorf("delivery %d: got %+v, %v; want Replayed %t", i, result, err, test.replayed)
			}
		}
	})
}

// A database accepts only one plugin, however the second one is registered.
func TestPluginIsRegisteredOnce(t *testing.T) {
	t.Parallel()
	db := fixture.OpenOffline(t)
	plugin := idempotency.New(pluginConfig{})
	fixture.RequireNoError(t, db.Use(plugin))
	for _, err := range []error{
		db.Use(plugin),
		plugin.Initialize(db),
		db.Use(idempotency.New(pluginConfig{Table: "other"})),
		db.Use(renamedPlugin{Plugin: plugin}),
	} {
		fixture.RequireError(t, err, gorm.ErrRegistered)
	}
}

// renamedPlugin has a different name, so db.Use does not recognize it as a duplicate.
type renamedPlugin struct{ *idempotency.Plugin }

func (renamedPlugin) Name() string { return "another" }

// Every function that takes a handle rejects an unusable one before any SQL runs. A nil handler is rejected too.
func TestUnusableHandlesAreRejectedBeforeAnySQL(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, trace := fixture.OpenTraced(t, fixture.DBOptions{})
		sticky := errors.New("from before")
		failed := db.Session(&gorm.Session{})
		_ = failed.AddError(sticky)
		otherDialect, err := gorm.Open(tests.DummyDialector{}, &gorm.Config{Logger: logger.Discard})
		fixture.RequireNoError(t, err)
		noPool := db.Session(&gorm.Session{NewDB: true, Context: t.Context()})
		noPool.Statement.ConnPool = nil
		for name, test := range map[string]struct {
			db   *gorm.DB
			want error
		}{
			"nil":                {db: nil, want: idempotency.ErrUnsupported},
			"zero":               {db: &gorm.DB{}, want: idempotency.ErrUnsupported},
			"zero configuration": {db: &gorm.DB{Config: &gorm.Config{}}, want: idempotency.ErrUnsupported},
			"not opened": {
				db:   &gorm.DB{Config: &gorm.Config{}, Statement: &gorm.Statement{}},
				want: idempotency.ErrNotRegistered,
			},
			"no plugin":       {db: fixture.OpenOffline(t), want: idempotency.ErrNotRegistered},
			"another dialect": {db: otherDialect, want: idempotency.ErrNotRegistered},
			"with an error":   {db: failed, want: sticky},
			"dry run":         {db: db.Session(&gorm.Session{DryRun: true}), want: idempotency.ErrUnsupported},
			"no connection":   {db: noPool, want: idempotency.ErrUnsupported},
		} {
			_, do := idempotency.Do(test.db, "s", "e", nil, fixture.MustNotRun(t))
			_, wrapped := idempotency.Wrap(test.db).WithContext(t.Context()).Idempotent("s", "e", nil, fixture.MustNotRun(t))
			_, _, value := idempotency.DoValue(test.db, "s", "e", nil, func(*gorm.DB) (int, error) {
				return 0, fixture.MustNotRun(t)(nil)
			})
			_, lookup := idempotency.Lookup(t.Context(), test.db, "s", "e")
			forget := idempotency.Forget(t.Context(), test.db, "s", "e")
			check := idempotency.CheckSchema(t.Context(), test.db)
			for i, err := range []error{do, wrapped, value, lookup, forget, check} {
				if !errors.Is(err, test.want) || !strings.HasPrefix(err.Error(), "idempotency: ") {
					t.Errorf("%s, call %d: got %v, want %v", name, i, err, test.want)
				}
			}
		}
		plugin := idempotency.New(pluginConfig{})
		_, noHandler := idempotency.Do(db, "s", "e", nil, nil)
		_, _, noValue := idempotency.DoValue[string](db, "s", "e", nil, nil)
		for _, err := range []error{
			noHandler, noValue, idempotency.Respond(nil, 200, nil), idempotency.AfterCommit(&gorm.DB{}, nil),
			plugin.Initialize(nil), plugin.Initialize(&gorm.DB{}), otherDialect.Use(plugin),
			fixture.OpenOffline(t).Use(&idempotency.Plugin{}), fixture.OpenOffline(t).Use((*idempotency.Plugin)(nil)),
		} {
			fixture.RequireUnsupported(t, err)
		}
		trace.AssertNoStatements(t)
	})
}

// An invalid option is rejected before any SQL runs, even alongside valid ones. The zero Option has no effect, and a
// later option overrides an earlier one.
func TestOptions(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, trace := fixture.OpenTraced(t, fixture.DBOptions{})
		at := func(level sql.IsolationLevel) idempotency.Option {
			return idempotency.WithTxOptions(&sql.TxOptions{Isolation: level})
		}
		for field, invalid := range map[string][]idempotency.Option{
			"WithWait": {idempotency.WithWait(-1), idempotency.WithWait(math.MinInt64)},
			"WithDigest": {
				idempotency.WithDigest(idempotency.Digest{Name: "no sum"}),
				idempotency.WithDigest(idempotency.Digest{Sum: idempotency.SHA256().Sum}),
			},
			"WithTxOptions": {
				idempotency.WithTxOptions(&sql.TxOptions{ReadOnly: true}),
				at(sql.LevelSnapshot), at(sql.LevelLinearizable), at(sql.LevelWriteCommitted), at(99), at(-1),
			},
		} {
			for i, option := range invalid {
				_, err := idempotency.Do(db, "s", "e", nil, fixture.MustNotRun(t), idempotency.WithWait(time.Second), option)
				var configErr *idempotency.ConfigError
				if !errors.As(err, &configErr) || configErr.Field != field {
					t.Errorf("option %d: got %v, want a ConfigError for %s", i, err, field)
				}
			}
		}
		trace.AssertNoStatements(t)
		byDefault := fixture.PerDatabase[string]{Postgres: "begin", MySQL: "begin isolation level read committed", SQLite: "begin"}.Of(t)
		for begin, options := range map[string][]idempotency.Option{
			byDefault: {{}, idempotency.WithTxOptions(nil), at(sql.LevelSerializable), at(sql.LevelDefault)},
			"begin isolation level serializable": {
				idempotency.WithTxOptions(nil),
				at(sql.LevelSerializable),
				{},
				idempotency.WithWait(-1),
				idempotency.WithWait(0),
			},
			"begin isolation level repeatable read": {at(sql.LevelRepeatableRead), idempotency.WithWait(math.MaxInt64)},
		} {
			_, err := idempotency.Do(db, "s", begin, nil, func(tx *gorm.DB) error {
				if testdb.Of(t).Has(testdb.IsolationLevels) && !slices.Contains(trace.Drain(), begin) {
					t.Errorf("the transaction did not start with %q", begin)
				}
				return nil
			}, options...)
			fixture.RequireNoError(t, err)
		}
		// A joined call cannot change the isolation level of the caller's transaction.
		fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error {
			_, err := idempotency.Do(tx, "s", "joined", nil, fixture.MustNotRun(t), at(sql.LevelSerializable))
			fixture.RequireUnsupported(t, err)
			return tx.Create(&fixture.Order{Event: "joined"}).Error
		}))
	})
}

// An entry of Config.Sources that differs from a delivery's source only in case is ignored, with one warning.
func TestSourceCaseMismatchIsLoggedOnce(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		logs := &fixture.LogRecorder{}
		// The IdempotencyKey middleware uses the source "http", and the other entry points use "s".
		config := pluginConfig{Sources: sourceConfigs{"S": {}, "HTTP": {}, "unrelated": {}}}
		db := fixture.OpenDB(t, fixture.DBOptions{Config: config, GORM: gorm.Config{Logger: logs}})
		for _, id := range []string{"a", "b"} {
			fixture.RequireNoError(t, enter(db, id, fixture.NoopHandler))
		}
		warnings := logs.LinesAt("warn")
		if len(warnings) != 1 {
			t.Fatalf("got warnings %q, want one", warnings)
		}
		namesBoth := strings.Contains(warnings[0], `Sources["S"] does not apply to source "s"`) ||
			strings.Contains(warnings[0], `Sources["HTTP"] does not apply to source "http"`)
		if !namesBoth {
			t.Errorf("got %q, want a warning that names the entry and the source", warnings[0])
		}
	})
}

// Sources that differ only in case are distinct, and may each have an entry.
func TestSourceWithOwnEntryIsNotLogged(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		config := pluginConfig{Sources: sourceConfigs{"S": {}, "s": {}}}
		db := fixture.OpenDB(t, fixture.DBOptions{Config: config, GORM: gorm.Config{Logger: logs}})
		for _, source := range []string{"S", "s", "other"} {
			_, err := idempotency.Do(db, source, "e", nil, fixture.NoopHandler)
			fixture.RequireNoError(t, err)
		}
		if warnings := logs.LinesAt("warn"); len(warnings) != 0 {
			t.Errorf("got warnings %q, want none", warnings)
		}
	})
}

// A mutant renames a field of sql.Tx, and so shows that Initialize would log it.
func TestInitializeLogsOnlyBrokenInternals(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{Logger: logs}})
		if logged := logs.LinesAt("warn"); len(logged) > 0 {
			t.Errorf("got the warnings %q, want none", logged)
		}
	})
}
