// Package migrations creates and validates the idempotency_keys table, and the table of failed deliveries, in
// PostgreSQL, MySQL, MariaDB or SQLite.
//
// Choose one way to apply the migrations, which [Migrations] describes step by step:
//
//   - [ExportNew] writes them into the application's own goose directory. After an upgrade, it adds the newer ones.
//   - [Up] applies them from Go, typically at startup. It has its own version table and lock, and does not use goose's
//     package-level settings, so it is independent of the application's own use of goose.
//   - [SQL] returns them as one script, for tools such as Atlas or golang-migrate.
//
// [Validate] checks the tables, whichever tool created them.
//
// Package inbox needs one more table: pass [WithInbox] to each function. If each tenant has a PostgreSQL schema, migrate each of
// them with [WithSchemaPerTenant].
//
// The package imports goose, GORM, golang.org/x/text and the library's internal stores, but no database driver.
//
// [Migrations]: https://github.com/gorm-idempotency/idempotency/blob/main/docs/migrations.md
package migrations
