// Package idempotency is a GORM plugin for durable idempotency keys on PostgreSQL, MySQL, MariaDB and SQLite.
//
//	db := idempotency.Wrap(gormDB) // once, after gorm.Open
//	if err := db.Use(idempotency.New(idempotency.Config{})); err != nil {
//		return err
//	}
//
//	result, err := db.WithContext(ctx).Idempotent("shop", event.ID, body, func(tx *gorm.DB) error {
//		return tx.Create(&order).Error // your existing write
//	})
//	if err != nil {
//		return err
//	}
//	log.Println("duplicate:", result.Replayed)
//
// [DB.Idempotent] commits the key, the handler's writes and its response in one transaction. Duplicates skip the
// handler and receive the stored response, byte for byte. [Do] is the function form, [DoValue] returns a typed value,
// and [DoBatch] processes queue messages in batches. Package webhook has HTTP endpoints and middleware, and package
// inbox retries failed events in the background.
//
// # Setup
//
// Create the table of the [IdempotencyKey] model with the goose migrations in package migrations. Run a [Sweeper] to
// delete expired keys. [CheckSchema] validates the table, and package gormtest supports tests with go-sqlmock and with
// real databases.
//
// # Rules for a handler
//
//  1. Use one connection pool, and register the plugin on it.
//  2. Write through tx, or pass on the handler's context, tx.Statement.Context.
//  3. Return database errors.
//  4. Put anything that leaves the database in [OnCommit].
//  5. If a mutex protects rows, lock it with [Lock].
//
// For existing code, see docs/existing-apps.md.
//
// # Guarantee
//
// The database writes for an event (source, id) commit exactly once, regardless of duplicates, concurrent workers and
// crashes. The guarantee does not cover the order of events, external side effects, or a duplicate that arrives after
// its key has expired.
//
// # Terminology
//
// A claim is the insert that reserves a key. The event is in flight until the claiming transaction, the holder, ends. A
// replay returns the stored response to a duplicate. The digest is the payload hash that a duplicate must match.
// Retention is how long a key is kept, and the retry horizon is how long a provider keeps retrying. A call is
// standalone if it owns its transaction, and joined if it runs inside an existing one.
//
// # Dependencies
//
// Apart from this module's internal packages, the package imports only GORM and the standard library. It imports no
// database driver, and neither goose nor net/http.
package idempotency
