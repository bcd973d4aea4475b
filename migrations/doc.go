// Package migrations creates and validates the idempotency_keys table in PostgreSQL, MySQL, MariaDB or SQLite.
//
// # With goose
//
// [Export], or the CLI, adds the migrations to the application's own goose directory:
//
//	idempotency migrate export db/migrations --dialect postgres
//	goose -dir db/migrations postgres "$DATABASE_URL" up
//
// # From Go
//
// [Up], [Down] and [Status] run the package's goose migrations on a pool of the caller's. They share nothing with an
// application that migrates with goose itself: the versions are kept in a table of their own, no package-level setting
// of goose is read or written, and the advisory lock is another one. [Validate] needs no migration to have run: it
// reads the catalogue, and so judges a table that AutoMigrate or somebody's own tool has made just as well.
// [WithPartitions] makes hash partitions of the table.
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
// # Several processes at once
//
// Every replica of a service may call [Up] when it starts. Each migration is one transaction that first takes a
// transaction-level advisory lock, so replicas take turns, and every migration tolerates that another one was faster.
// There is no session-level lock, hence nothing that a crash or a pooler such as PgBouncer in transaction mode could
// leave locked, and one connection is enough. MySQL and SQLite make statements take turns by themselves.
package migrations
