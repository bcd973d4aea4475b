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

// WithDialect sets the database that [SQL], [Export] and [ExportNew] write for: "postgres", "mysql" or "sqlite", as GORM's
// db.Name() returns them. Defaults to "postgres". The other functions detect the database.
//
// It also accepts "postgresql", "pgx", "mariadb" and "sqlite3", in any case.
func WithDialect(name string) Option {
	return func(o *options) { o.dialect = name }
}

// WithTable sets the name of the idempotency keys table, "table" or "schema.table". Defaults to idempotency_keys. Set the
// plugin's Config.Table to the same name.
//
// Names consist of letters, digits and underscores, and are case-sensitive. A name has at most 48 bytes, including the schema
// and the dot. A name without a schema is resolved through the connection's search path, and a new table is created in the
// path's first schema. See also [WithSchemaPerTenant].
func WithTable(name string) Option {
	return func(o *options) { o.table = name }
}

// WithSchemaPerTenant gives the first schema of PostgreSQL's search path its own tables, even if a later schema such as public
// has them too. That schema must exist. By default, the functions fail if only a later schema has the table, or if a new table
// hides its keys: see [The search path].
//
// If each tenant has a schema, pass the option to every function of this package. Tenants that share a table can receive each
// other's responses.
//
// The option has no effect if the name in [WithTable] has a schema, or on MySQL and SQLite.
//
// [The search path]: https://github.com/gorm-idempotency/idempotency/blob/main/docs/reference/schema.md#the-search-path
func WithSchemaPerTenant() Option {
	return func(o *options) { o.schemaPerTenant = true }
}

// WithVersionTable sets the name of the table that records applied migrations, "table" or "schema.table". Defaults to
// [DefaultVersionTable] for a table called idempotency_keys, and otherwise to the name from [WithTable] followed by
// "_goose_versions". Without a schema, it is in the same schema as the keys. It is created if it is missing.
//
// Two idempotency keys tables must not share a version table, because a migration that is recorded for the first would be
// skipped for the second.
func WithVersionTable(name string) Option {
	return func(o *options) { o.versionTable = name }
}

// WithPartitions creates the table with n hash partitions on (source, event_id), on PostgreSQL. n is from 2 to 256. Defaults to
// 0, an ordinary table. Use it if VACUUM cannot keep up with one table, and prefer a power of two, which is easier to grow. The
// partitions have the table's name followed by "_p0", "_p1" and so on.
//
// [Up] never converts an existing table: see [Partitioning]. With this option, it rejects a table that has a different number of
// partitions. Without the option, it accepts either kind of table. [Down], [Status] and [Validate] do not need the option.
//
// [Partitioning]: https://github.com/gorm-idempotency/idempotency/blob/main/docs/reference/scale-out.md#partitioning
func WithPartitions(n int) Option {
	return func(o *options) { o.partitions = n }
}

// WithInbox adds the table of package inbox, whose name is that of the idempotency keys table followed by "_inbox". By default,
// the functions ignore the inbox. The option can be added to an existing installation at any time.
//
// With the option, [Validate] and [Warnings] also check the inbox table, and [Down] rolls back only that table.
//
// The table is in the same schema as the keys, and is never partitioned. Its migrations are numbered from 1001, and have their
// own version table, whose name is that of [WithVersionTable] followed by "_inbox".
func WithInbox() Option {
	return func(o *options) { o.inbox = true }
}

// A Change is a migration that [Up] has applied, or [Down] has rolled back.
type Change struct {
	// Version is the migration's number.
	Version int64

	// Name is the name of the migration's file, such as one in [FS].
	Name string

	// Took is how long the migration ran.
	Took time.Duration
}

// WithObserve sets a function that is called for each migration that [Up] records as applied, or [Down] rolls back. Defaults
// to none.
//
// fn is called after the commit, in order, and in the calling goroutine. If a migration fails, fn is still called for those
// before it.
func WithObserve(fn func(Change)) Option {
	return func(o *options) { o.observe = fn }
}

// WithLogger sets the logger for the warnings of [Up]. Defaults to [slog.Default], which nil also selects.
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
