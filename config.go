package idempotency

import (
	"context"
	"database/sql"
	"fmt"
	"maps"
	"slices"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Defaults of [Config].
const (
	defaultRetention            = 30 * 24 * time.Hour
	defaultWait                 = 2 * time.Second
	defaultMaxResponseBytes     = 1 << 20
	defaultSlowHandlerThreshold = 30 * time.Second

	// minRetention is refused from below: nobody redelivers within less, and a slip of the unit would delete live keys.
	minRetention = time.Second

	// minDuration likewise: nobody means a wait of nanoseconds, which is what a bare number is.
	minDuration = time.Millisecond
)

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

// ConfigOf returns the Config of the plugin that db is registered with, defaults filled in. It fails where [Do] refuses
// the handle.
func ConfigOf(db *gorm.DB) (Config, error) {
	p, err := pluginForStatements(db)
	if err != nil {
		return Config{}, err
	}
	config := p.config
	config.Sources = maps.Clone(config.Sources)
	return config, nil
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
		config.SlowHandlerThreshold = defaultSlowHandlerThreshold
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
	if source, ok := c.Sources[name]; ok {
		return source
	}
	return c.defaultSource()
}

// defaultSource returns the settings of a source that has no entry in c.Sources.
func (c Config) defaultSource() SourceConfig {
	return SourceConfig{Retention: c.Retention, Wait: c.Wait, Digest: c.Digest}
}

// validateConfig looks at a Config whose defaults are filled in, and names the first field that is wrong.
func validateConfig(config Config) (store.Table, error) {
	table, err := store.ParseTable(config.Table)
	if err != nil {
		return table, &ConfigError{Field: "Table", Reason: err.Error()}
	}
	if err := validateHandlerSettings(config); err != nil {
		return table, err
	}
	if err := config.defaultSource().validate(""); err != nil {
		return table, err
	}
	return table, validateSources(config)
}

// validateSources checks each entry of config.Sources, and that no two different digests share a name.
func validateSources(config Config) error {
	digests := map[string]Digest{config.Digest.Name: config.Digest}
	for _, name := range slices.Sorted(maps.Keys(config.Sources)) {
		if reason := keyPartProblem(name, maxSourceBytes); reason != "" {
			return &ConfigError{Field: fmt.Sprintf("Sources[%.64q]", name), Reason: "has a name that " + reason}
		}
		source := config.Sources[name]
		if err := source.validate(fmt.Sprintf("Sources[%q].", name)); err != nil {
			return err
		}
		digest := source.Digest
		if other, ok := digests[digest.Name]; ok && digest.differs(other) {
			return &ConfigError{Field: fmt.Sprintf("Sources[%q].Digest", name), Reason: fmt.Sprintf(
				"has the name %q of another digest in this configuration, and gives other sums: their rows could not be told apart", digest.Name)}
		}
		digests[digest.Name] = digest
	}
	return nil
}

func validateHandlerSettings(config Config) error {
	timeout := config.HandlerTimeout
	if timeout != 0 && timeout < minDuration {
		return &ConfigError{Field: "HandlerTimeout", Reason: fmt.Sprintf("is %v, and must be at least %v; 0 disables it", timeout, minDuration)}
	}
	threshold := config.SlowHandlerThreshold
	if threshold > 0 && threshold < minDuration {
		return &ConfigError{Field: "SlowHandlerThreshold", Reason: fmt.Sprintf("is %v, and must be at least %v; a negative value disables it", threshold, minDuration)}
	}
	return validateIsolation("Isolation", config.Isolation)
}

func (s SourceConfig) validate(prefix string) error {
	switch {
	case s.Retention < minRetention:
		return &ConfigError{Field: prefix + "Retention", Reason: fmt.Sprintf("is %v, and must be at least %v", s.Retention, minRetention)}
	case s.Wait > 0 && s.Wait < minDuration:
		return &ConfigError{Field: prefix + "Wait", Reason: fmt.Sprintf("is %v, and must be at least %v; negative: not at all", s.Wait, minDuration)}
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
