// Package migrations creates and validates the idempotency_keys table, and the table of failed deliveries, in
// PostgreSQL, MySQL, MariaDB or SQLite.
//
// # With goose
//
// [ExportNew], or the CLI, adds one file to the application's own goose directory. After an upgrade, [Export] adds the
// newer migrations.
//
//	idempotency migrate export db/migrations --new --dialect postgres
//	goose -dir db/migrations postgres "$DATABASE_URL" up
//
// # From Go
//
// [Up], [Down] and [Status] run the package's goose migrations on the caller's pool. They are independent of an
// application's own use of goose: they have their own version table and advisory lock, and neither read nor write
// goose's package-level settings. [Validate] only reads the system catalog, so it also checks a table that AutoMigrate
// or another tool created. [WithPartitions] creates the table with hash partitions.
//
//	db, err := sql.Open("pgx", dsn)
//	if err != nil {
//		return err
//	}
//	defer db.Close()
//	return migrations.Up(ctx, db)
//
// # Other tools
//
// [SQL] returns the migrations as one script, for tools such as Atlas or golang-migrate. [FS] has the goose files for
// the default table: idempotency_keys in the first schema of the search path, without partitions.
//
// # The inbox
//
// Package inbox needs one more table. Pass [WithInbox] to each function, or --inbox to the CLI, to include it.
//
// # Tenants
//
// If each tenant has a PostgreSQL schema, migrate each of them with [WithSchemaPerTenant]. See docs/reference/tenants.md.
//
// # Concurrent runs
//
// Every replica of a service may call [Up] when it starts. Concurrent runs are serialized, and later runs are no-ops.
// They take no session-level lock that a crash, or a pooler such as PgBouncer in transaction mode, could leave held.
// On multi-primary Group Replication, the inbox's migrations use a lease: see docs/reference/scale-out.md for its limits.
//
// # Dependencies
//
// The package imports goose, GORM, golang.org/x/text and the library's internal stores, but no database driver.
package migrations
