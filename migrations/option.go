package migrations

import (
	"cmp"
	"context"
	"log/slog"
	"time"

	"github.com/pressly/goose/v3"
)

// An Option configures the functions of this package. If an option is repeated, the last one wins.
type Option func(*options)

type options struct {
	dialect         string
	table           string
	versionTable    string
	partitions      int
	schemaPerTenant bool
	inbox           bool
	observe         func(Change)
	logger          *slog.Logger
}

func newOptions(opts []Option) options {
	var o options
	for _, opt := range opts {
		opt(&o)
	}
	return o
}

// WithDialect selects the database that [SQL] and [Export] write for: "postgres" (the default), "mysql" or "sqlite", as
// GORM's db.Name() returns them. It also accepts "postgresql", "pgx", "mariadb" and "sqlite3", in any case. The other
// functions detect the database.
func WithDialect(name string) Option {
	return func(o *options) { o.dialect = name }
}

// WithTable sets the name of the idempotency keys table, "table" or "schema.table", like the plugin's Config.Table. An
// empty name selects the default, idempotency_keys.
//
// Names consist of letters, digits and underscores, and are case-sensitive. A name is at most 48 bytes long, including
// the schema and the dot, because index names are derived from it. A name without a schema is resolved through the
// connection's search path, and a new table is created in the path's first schema. See also [WithSchemaPerTenant].
func WithTable(name string) Option {
	return func(o *options) { o.table = name }
}

// WithSchemaPerTenant gives the first schema of PostgreSQL's search path its own tables, even if a later schema such as
// public has them too. Use it if each tenant has a schema: tenants that share a table can receive each other's responses.
// That schema must exist. Pass the option to every function of this package.
//
// Without the option, the functions fail if only a later schema has the table, or if a new table hides its keys. To keep using that
// table, put its schema in [WithTable] and Config.Table. The option is recorded in the table's comment, for the plugin's own checks.
//
// The option has no effect if the name in [WithTable] has a schema, or on MySQL and SQLite.
func WithSchemaPerTenant() Option {
	return func(o *options) { o.schemaPerTenant = true }
}

// WithVersionTable sets the name of the table that records applied migrations, "table" or "schema.table". Without a
// schema, it is in the same schema as the keys. It is created if it is missing.
//
// An empty name selects the default: [DefaultVersionTable] for a table called idempotency_keys, and otherwise the name
// from [WithTable] followed by "_goose_versions". Two idempotency keys tables must not share a version table, because a
// migration that is recorded for the first would be skipped for the second.
func WithVersionTable(name string) Option {
	return func(o *options) { o.versionTable = name }
}

// WithPartitions creates the table with n hash partitions on (source, event_id), on PostgreSQL. Use it if VACUUM cannot
// keep up with one table. Keys stay unique, and nothing changes for the application. The partitions have the table's
// name followed by "_p0", "_p1" and so on.
//
// n is from 2 to 256, or 0 (the default) for an ordinary table. A power of two is easier to grow later. Going from 16 to
// 32 partitions splits each partition into two, whereas going from 16 to 20 moves nearly every row.
//
// Up never converts an existing table. With this option, it rejects a table that has a different number of partitions,
// whatever their names, before it changes anything. Without the option it accepts either kind of table, so that an older
// version of the application can still start after a switch to partitions. [Down], [Status] and [Validate] do not need
// the option.
func WithPartitions(n int) Option {
	return func(o *options) { o.partitions = n }
}

// WithInbox adds the table of package inbox, whose name is that of the idempotency keys table followed by "_inbox". It is
// in the same schema, and is never partitioned. The option can be added to an existing installation at any time.
//
// The inbox's migrations are numbered from 1001. They have their own version table, whose name is that of
// [WithVersionTable] followed by "_inbox", so a call without this option ignores the inbox entirely.
//
// With the option, [Validate] and [Warnings] also check the inbox table, and [Down] rolls back only that table.
func WithInbox() Option {
	return func(o *options) { o.inbox = true }
}

// A Change is a migration that [Up] has applied, or [Down] has rolled back.
type Change struct {
	// Version is the migration's number.
	Version int64

	// Name is the name of its file, such as one in [FS].
	Name string

	// Took is how long the migration ran.
	Took time.Duration
}

// WithObserve sets a function that is called for each migration that [Up] records as applied, or [Down] rolls back.
// It is called after the commit, in order, and in the calling goroutine. If a migration fails, fn is still called for
// those before it. fn may be nil.
func WithObserve(fn func(Change)) Option {
	return func(o *options) { o.observe = fn }
}

// WithLogger sets the logger for the warnings of [Up]. The default, which nil also selects, is [slog.Default].
func WithLogger(logger *slog.Logger) Option {
	return func(o *options) { o.logger = logger }
}

// warn logs a warning of [Up].
func (o options) warn(ctx context.Context, warning string) {
	cmp.Or(o.logger, slog.Default()).WarnContext(ctx, "idempotency: migrate up: "+warning)
}

// inform logs an event of [Up] that normally needs no action.
func (o options) inform(ctx context.Context, message string) {
	cmp.Or(o.logger, slog.Default()).InfoContext(ctx, "idempotency: migrate up: "+message)
}

// notify calls the function of [WithObserve].
func (o options) notify(m migration, took time.Duration) {
	if o.observe != nil {
		o.observe(Change{Version: m.version, Name: m.name, Took: took})
	}
}

// notifyRolledBack calls notify for each of goose's results.
func (o options) notifyRolledBack(migrations []migration, results ...*goose.MigrationResult) {
	for _, result := range results {
		for _, m := range migrations {
			if m.version == result.Source.Version {
				o.notify(m, result.Duration)
			}
		}
	}
}
