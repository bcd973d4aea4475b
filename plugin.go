package idempotency

import (
	"context"
	"database/sql"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/delivery"
	"github.com/gorm-idempotency/idempotency/internal/delivery/failurelog"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/backends"
	"github.com/gorm-idempotency/idempotency/internal/txscope"
)

// Defaults of [Config].
const (
	defaultRetention        = 30 * 24 * time.Hour
	defaultWait             = 2 * time.Second
	defaultMaxResponseBytes = 1 << 20
	defaultSlowHandler      = 30 * time.Second

	// minRetention is refused from below: nobody redelivers within less, and a slip of the unit would delete live keys.
	minRetention = time.Second

	// minWait likewise: nobody means a wait of nanoseconds, which is what a bare number is.
	minWait = time.Millisecond
)

const pluginName = "idempotency"

// Config sets up a [Plugin]. The zero Config is ready to use. In each field 0 means the default, and a negative value
// is refused unless the field says otherwise.
type Config struct {
	// Table is the table of keys, as "table" or "schema.table", in letters, digits and underscores. Case matters.
	// "idempotency_keys" by default, found through the search path.
	Table string

	// Retention is how long a key outlives its claim, at least one second. Once a [Sweeper] has deleted the key, a
	// delivery of the event takes effect again. 30 days by default.
	//
	// Each key stores its expiry time when it is claimed. If Retention is set, it is also the minimum age of the keys
	// that this plugin's Sweeper deletes. Raising it therefore protects stored keys; lowering it affects only new ones.
	Retention time.Duration

	// Wait is how long a duplicate waits for the delivery that holds its key, before it is told ErrInFlight, at least a
	// millisecond. Waiting holds no connection. 2 seconds by default; negative: not at all. A joined call never waits.
	Wait time.Duration

	// Digest is what of a payload must be equal between deliveries of one event. SHA256() by default.
	Digest Digest

	// Sources overrides the above for single sources, by their name. New copies the map.
	Sources map[string]SourceConfig

	// ForeignWrites says what happens to a handler's write to another database. It is refused by default.
	//
	// Deprecated: make a write that is meant with the context of [WithoutScope].
	ForeignWrites ForeignWritePolicy

	// MaxResponseBytes limits an answer's headers and body together. 1 MiB by default. Negative: 256 MiB, the
	// most that can be stored; pgx's simple protocol sends no more than 100 MB.
	MaxResponseBytes int

	// Observe is told what became of each delivery, after its transaction has ended; of a joined one, while the
	// caller's goes on. It runs in the goroutine of the call, so it should be quick, and must not call Do; a panic in
	// it is logged and changes nothing. nil by default.
	Observe func(context.Context, Observation)

	// Isolation is the isolation level of the transactions that deliveries begin. The default is READ COMMITTED, which
	// on MySQL takes no gap locks. [ConnectionIsolation] keeps the level that the application's other transactions have.
	// If the default lowers that level and a handler makes a locking read, one warning is logged. SQLite ignores it.
	Isolation sql.IsolationLevel

	// HandlerTimeout limits each run of a handler, and is at least a millisecond. When it expires, the transaction is
	// rolled back and its connection is freed, even if the handler is blocked. For a joined call, that is the caller's
	// transaction. The call returns [ErrHandlerTimeout] once the handler has returned. The handler's context has this
	// deadline, and is cancelled when the delivery ends. There is no limit by default.
	HandlerTimeout time.Duration

	// SlowHandlerThreshold is how long a handler runs before one warning is logged, at least a millisecond. It is 30
	// seconds by default. A negative value disables the warning.
	SlowHandlerThreshold time.Duration

	// ContextOnly restricts a handler's transaction to statements that use its tx or its context. All others run
	// outside, as they would without the plugin. By default, statements also join if they run on the handler's goroutine
	// or on one that it started. Set ContextOnly if the application passes contexts, especially to worker pools.
	ContextOnly bool
}

// SourceConfig overrides Config for one source. A field that is 0 takes Config's value.
type SourceConfig struct {
	// RetryHorizon is how long the sender keeps redelivering, manual resends included. Initialize refuses a retention
	// that does not exceed it: the late redelivery would find no key and take effect again. 0: not known.
	RetryHorizon time.Duration

	Retention time.Duration // as Config.Retention
	Wait      time.Duration // as Config.Wait; negative: not at all
	Digest    Digest        // as Config.Digest
}

// Plugin adds idempotency to a *gorm.DB. Make one with [New] and register it with db.Use, once for each database and
// before its first use, as any GORM plugin. One Plugin can serve several databases.
type Plugin struct {
	config  Config // with its defaults filled in
	invalid error  // why Initialize refuses it
	table   store.Table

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
	p.table, p.invalid = validate(p.config)
	p.stores = backends.New(p.table)
	return p
}

func withDefaults(config Config) Config {
	if config.Table == "" {
		config.Table = store.DefaultTable
	}
	if config.Retention == 0 {
		config.Retention = defaultRetention
	}
	if config.Wait == 0 {
		config.Wait = defaultWait
	}
	if config.Digest.isZero() {
		config.Digest = SHA256()
	}
	if config.MaxResponseBytes == 0 {
		config.MaxResponseBytes = defaultMaxResponseBytes
	}
	if config.SlowHandlerThreshold == 0 {
		config.SlowHandlerThreshold = defaultSlowHandler
	}
	config.Sources = maps.Clone(config.Sources)
	for name, source := range config.Sources {
		if source.Retention == 0 {
			source.Retention = config.Retention
		}
		if source.Wait == 0 {
			source.Wait = config.Wait
		}
		if source.Digest.isZero() {
			source.Digest = config.Digest
		}
		config.Sources[name] = source
	}
	return config
}

// source returns the settings of a source. The defaults of c must be filled in.
func (c Config) source(name string) SourceConfig {
	if own, configured := c.Sources[name]; configured {
		return own
	}
	return SourceConfig{Retention: c.Retention, Wait: c.Wait, Digest: c.Digest}
}

// validate looks at a Config whose defaults are filled in, and names the first field that is wrong.
func validate(config Config) (store.Table, error) {
	table, err := store.ParseTable(config.Table)
	if err != nil {
		return table, &ConfigError{Field: "Table", Reason: err.Error()}
	}
	if err := validateHandlerSettings(config); err != nil {
		return table, err
	}
	common := SourceConfig{Retention: config.Retention, Wait: config.Wait, Digest: config.Digest}
	if err := common.validate(""); err != nil {
		return table, err
	}
	digests := map[string]Digest{config.Digest.Name: config.Digest}
	for _, name := range slices.Sorted(maps.Keys(config.Sources)) {
		if reason := unusable(name, maxSourceBytes); reason != "" {
			return table, &ConfigError{Field: fmt.Sprintf("Sources[%.64q]", name), Reason: "has a name that " + reason}
		}
		if err := config.Sources[name].validate(fmt.Sprintf("Sources[%q].", name)); err != nil {
			return table, err
		}
		digest := config.Sources[name].Digest
		if namesake, taken := digests[digest.Name]; taken && digest.differs(namesake) {
			return table, &ConfigError{Field: fmt.Sprintf("Sources[%q].Digest", name), Reason: fmt.Sprintf(
				"has the name %q of another digest in this configuration, and gives other sums: their rows could not be told apart", digest.Name)}
		}
		digests[digest.Name] = digest
	}
	return table, nil
}

func validateHandlerSettings(config Config) error {
	if timeout := config.HandlerTimeout; timeout != 0 && timeout < minWait {
		return &ConfigError{Field: "HandlerTimeout", Reason: fmt.Sprintf("is %v, and must be at least %v; 0 disables it", timeout, minWait)}
	}
	if threshold := config.SlowHandlerThreshold; threshold > 0 && threshold < minWait {
		return &ConfigError{Field: "SlowHandlerThreshold", Reason: fmt.Sprintf("is %v, and must be at least %v; a negative value disables it", threshold, minWait)}
	}
	return validateIsolation("Isolation", config.Isolation)
}

func (s SourceConfig) validate(prefix string) error {
	switch {
	case s.Retention < minRetention:
		return &ConfigError{Field: prefix + "Retention", Reason: fmt.Sprintf("is %v, and must be at least %v", s.Retention, minRetention)}
	case s.Wait > 0 && s.Wait < minWait:
		return &ConfigError{Field: prefix + "Wait", Reason: fmt.Sprintf("is %v, and must be at least %v; negative: not at all", s.Wait, minWait)}
	case s.RetryHorizon < 0:
		return &ConfigError{Field: prefix + "RetryHorizon", Reason: fmt.Sprintf("is %v, and must not be negative", s.RetryHorizon)}
	case s.Retention <= s.RetryHorizon:
		return &ConfigError{Field: prefix + "Retention", Reason: fmt.Sprintf(
			"is %v, and must exceed the sender's retry horizon of %v: a later redelivery would take effect again", s.Retention, s.RetryHorizon)}
	}
	if problem := s.Digest.problem(); problem != "" {
		return &ConfigError{Field: prefix + "Digest", Reason: problem}
	}
	return nil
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
	if p.invalid != nil {
		return p.invalid
	}
	if db == nil || db.Config == nil || db.Dialector == nil || db.Callback() == nil {
		return store.Unsupported("a *gorm.DB that is nil, or that gorm.Open did not make")
	}
	on, err := p.stores.For(db.Name())
	if err != nil {
		return err
	}
	if txscope.Registered(db) {
		return fmt.Errorf("idempotency: a database takes one Plugin: %w", gorm.ErrRegistered)
	}
	if err := p.registerModel(db, on); err != nil {
		return err
	}
	txscope.WrapPool(db)
	return txscope.Router{KeyModel: reflect.TypeFor[IdempotencyKey](), RejectionError: rejectionError}.Register(db)
}

// registerModel gives the model the configured table. A static TableName method could not, and a naming strategy must
// not: the statements say Config.Table, whatever prefix or plural GORM would choose.
func (p *Plugin) registerModel(db *gorm.DB, on store.Store) error {
	statement := &gorm.Statement{DB: db}
	if err := statement.Parse(&IdempotencyKey{}); err != nil {
		return fmt.Errorf("idempotency: register the model: %w", err)
	}
	statement.Schema.Table = p.table.String()
	on.ConfigureModel(db, statement.Schema)
	return nil
}

// opened reports whether a handle was made by gorm.Open, as far as can be told.
func opened(db *gorm.DB) bool { return db != nil && db.Config != nil && db.Statement != nil }

// usable finds the plugin of a handle that statements can run on.
func usable(db *gorm.DB) (*Plugin, error) {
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
	p, err := usable(db)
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
	if !opened(db) {
		return nil, store.Unsupported("a *gorm.DB that is nil, or that gorm.Open did not make")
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

// ConfigOf returns the Config of the plugin that db is registered with, defaults filled in. It fails where [Do] refuses
// the handle.
func ConfigOf(db *gorm.DB) (Config, error) {
	p, err := usable(db)
	if err != nil {
		return Config{}, err
	}
	config := p.config
	config.Sources = maps.Clone(config.Sources)
	return config, nil
}

// Kind is what became of a delivery, or what else happened that an operator wants to count. It is a word that can
// serve as a metric's label.
type Kind string

// The kinds of [Observation].
const (
	Executed       Kind = "executed"        // the handler ran, and its effect is committed (or Provisional)
	Replayed       Kind = "replayed"        // a duplicate got the stored answer
	InFlight       Kind = "in_flight"       // another delivery holds the key: ErrInFlight
	Mismatch       Kind = "mismatch"        // the id came with another payload: ErrDigestMismatch
	Failed         Kind = "failed"          // any other error, or a panic; nothing was written
	OutcomeUnknown Kind = "outcome_unknown" // ErrOutcomeUnknown
	Declined       Kind = "declined"        // ErrSkip: the handler has left the event to somebody else
	Refused        Kind = "refused"         // a request had no effect before any database work: see the package webhook
	Swept          Kind = "swept"           // the sweeper deleted Count expired keys
)

// Observation is what Config.Observe is told: one for each call of Do that was not refused for its arguments, one for
// each event of DoBatch, one for each request that the package webhook refuses, and one for each sweep. It contains no
// payload and no answer.
type Observation struct {
	Kind        Kind
	Source      string
	EventID     string
	Duration    time.Duration // of the whole call
	Waited      time.Duration // the part of Duration that was spent waiting for another delivery of the event
	Provisional bool          // the call was joined: the caller's transaction has not committed yet
	Count       int64         // keys deleted, for Swept
	Err         error         // what the call returned, or that its handler panicked; nil for a replay that DoValue could not decode
}
