package migrations

import (
	"time"

	"github.com/pressly/goose/v3"
)

// An Option changes what the package's functions work on. The last one of a kind wins.
type Option func(*options)

type options struct {
	dialect      string
	table        string
	versionTable string
	partitions   int
	observe      func(Change)
}

// WithDialect selects the database that [SQL] and [Export] write for: "postgres" (the default), "mysql" or "sqlite", as
// GORM's db.Name() returns them. It also accepts "postgresql", "pgx", "mariadb" and "sqlite3", in any case. The other
// functions detect the database.
func WithDialect(name string) Option {
	return func(o *options) { o.dialect = name }
}

// WithTable names the table of keys, "table" or "schema.table", as the plugin's Config.Table does. The default, also
// for an empty name, is idempotency_keys.
//
// Names are letters, digits and underscores, and keep their case. A name is at most 48 bytes long, schema and dot
// included, since the names of the indexes are made of it. A name without a schema means the table that the
// connection's search path leads to, and a new table in the path's first schema.
func WithTable(name string) Option {
	return func(o *options) { o.table = name }
}

// WithVersionTable names the table in which applied migrations are recorded, "table" or "schema.table"; without a
// schema it is beside the table of keys. It is created when it is missing.
//
// The default, also for an empty name, is [DefaultVersionTable] for a table called idempotency_keys and the table's
// name followed by "_goose_versions" for any other, so that two tables of keys in one database never share their
// versions: what is recorded for the first would be skipped for the second.
func WithVersionTable(name string) Option {
	return func(o *options) { o.versionTable = name }
}

// WithPartitions has [Up] create the table as n hash partitions on (source, event_id), called like the table with
// "_p0", "_p1" and so on behind its name, each with its own indexes and fill factor. A key has one place in one
// partition, so it is as unique as in an ordinary table, and nothing else changes for the application.
//
// n is 0, the default, for an ordinary table, or from 2 to 256. A power of two is easier to grow later: when 16 become
// 32, each old partition's rows go to two new ones and no row moves anywhere else, while 16 to 20 moves nearly all of
// them.
//
// A table that exists stays as it is. Told n, Up refuses one that has another number of partitions, whatever their
// names, before it changes anything: it never converts a table. Told nothing, it takes over either kind, so that a
// version of the application from before a switch can still start after it. [Down], [Status] and [Validate] need no
// WithPartitions.
func WithPartitions(n int) Option {
	return func(o *options) { o.partitions = n }
}

// A Change is a migration that [Up] has applied, or [Down] has rolled back.
type Change struct {
	Version int64
	Name    string // the file's name in FS
	Took    time.Duration
}

// WithObserve has fn called for each migration that [Up] applies or [Down] rolls back, once it is committed, in order
// and in the calling goroutine. If a later one fails, fn is called for those before it all the same. A nil fn is never
// called.
func WithObserve(fn func(Change)) Option {
	return func(o *options) { o.observe = fn }
}

func gather(opts []Option) (o options) {
	for _, opt := range opts {
		opt(&o)
	}
	return o
}

// tell calls the function of [WithObserve].
func (o options) tell(list []migration, results ...*goose.MigrationResult) {
	for _, result := range results {
		for _, m := range list {
			if o.observe != nil && m.version == result.Source.Version {
				o.observe(Change{Version: m.version, Name: m.name, Took: result.Duration})
			}
		}
	}
}
