package idempotency

import (
	"fmt"
	"reflect"
	"sync"
	"sync/atomic"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/delivery"
	"github.com/gorm-idempotency/idempotency/internal/delivery/failurelog"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/backends"
	"github.com/gorm-idempotency/idempotency/internal/txscope"
)

const pluginName = "idempotency"

// Plugin adds idempotency to a *gorm.DB. Make one with [New] and register it with db.Use, once for each database and
// before its first use, as any GORM plugin. One Plugin can serve several databases.
type Plugin struct {
	config    Config // with its defaults filled in
	configErr error  // why Initialize refuses it
	table     store.Table

	retention store.RetentionPolicy

	stores backends.Set

	gate            delivery.Gate
	warnedOfDigests sync.Map // names of digests that nobody knows, once each

	// isolationChecked holds the pools whose isolation level has been compared with the default.
	isolationChecked sync.Map

	warnedOfAmbiguousWrite atomic.Bool

	failures failurelog.Log
}

// New returns a plugin with this configuration. It never fails: Plugin.Initialize validates.
func New(config Config) *Plugin {
	p := &Plugin{config: withDefaults(config), retention: retentionPolicy(config)}
	p.table, p.configErr = validateConfig(p.config)
	p.stores = backends.New(p.table)
	return p
}

// Name implements gorm.Plugin.
func (p *Plugin) Name() string { return pluginName }

// Initialize implements gorm.Plugin; db.Use calls it. It validates the configuration, registers callbacks and the model
// [IdempotencyKey] under Config.Table, and puts a pool around db's, by which handlers find their transaction; db.DB
// returns the *sql.DB as before. It does no I/O and starts no goroutines: [CheckSchema] looks at the database.
//
// SQLite's ":memory:" is another database for each connection, so Initialize limits its pool to one.
//
// Errors: [ConfigError]; [ErrUnsupported] for a dialect other than those of PostgreSQL, MySQL and SQLite;
// gorm.ErrRegistered where a Plugin is registered already, with this configuration or another one.
func (p *Plugin) Initialize(db *gorm.DB) error {
	if p == nil || p.config.Table == "" {
		return store.Unsupported("a Plugin that New did not make")
	}
	if p.configErr != nil {
		return p.configErr
	}
	canRegister := db != nil && db.Config != nil && db.Dialector != nil && db.Callback() != nil
	if !canRegister {
		return errNotOpened()
	}
	keys, err := p.stores.For(db.Name())
	if err != nil {
		return err
	}
	if txscope.Registered(db) {
		return fmt.Errorf("idempotency: a database takes one Plugin: %w", gorm.ErrRegistered)
	}
	if err := p.registerModel(db, keys); err != nil {
		return err
	}
	txscope.WrapPool(db)
	return txscope.Router{KeyModel: reflect.TypeFor[IdempotencyKey](), RejectionError: rejectionError}.Register(db)
}

// registerModel gives the model the configured table. A static TableName method could not, and a naming strategy must
// not: the statements say Config.Table, whatever prefix or plural GORM would choose.
func (p *Plugin) registerModel(db *gorm.DB, keys store.Store) error {
	statement := &gorm.Statement{DB: db}
	if err := statement.Parse(&IdempotencyKey{}); err != nil {
		return fmt.Errorf("idempotency: register the model: %w", err)
	}
	statement.Schema.Table = p.table.String()
	keys.ConfigureModel(db, statement.Schema)
	return nil
}

// isOpened reports whether a handle was made by gorm.Open, as far as can be told.
func isOpened(db *gorm.DB) bool { return db != nil && db.Config != nil && db.Statement != nil }

func errNotOpened() error {
	return store.Unsupported("a *gorm.DB that is nil, or that gorm.Open did not make")
}

// pluginForStatements finds the plugin of a handle that statements can run on.
func pluginForStatements(db *gorm.DB) (*Plugin, error) {
	p, err := pluginOf(db)
	if err != nil {
		return nil, err
	}
	if db.Error != nil {
		// Begin on such a handle would open a transaction that nobody ends.
		return nil, fmt.Errorf("idempotency: the handle already carries an error: %w", db.Error)
	}
	if db.DryRun {
		return nil, store.Unsupported("a handle in dry-run mode")
	}
	return p, nil
}

// storeOf returns the plugin and the store of a handle that statements can run on.
func storeOf(db *gorm.DB) (*Plugin, store.Store, error) {
	p, err := pluginForStatements(db)
	if err != nil {
		return nil, nil, err
	}
	keys, err := p.stores.For(db.Name())
	if err != nil {
		return nil, nil, err
	}
	return p, keys, nil
}

func (p *Plugin) scopeKey(key store.Key) txscope.Key {
	return txscope.Key{Table: p.config.Table, Key: key}
}

// pluginOf finds the plugin of a handle.
func pluginOf(db *gorm.DB) (*Plugin, error) {
	if !isOpened(db) {
		return nil, errNotOpened()
	}
	if p, ok := db.Plugins[pluginName].(*Plugin); ok {
		return p, nil
	}
	// Config.Plugins, given to gorm.Open, is a map whose keys are the application's.
	for _, plugin := range db.Plugins {
		if p, ok := plugin.(*Plugin); ok {
			return p, nil
		}
	}
	return nil, ErrNotRegistered
}
