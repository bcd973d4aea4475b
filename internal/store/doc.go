// Package store defines what the library needs from a database.
//
// A [Store] reports what happened to a key, and owns the SQL and control flow that find out. Its callers never ask
// which database they are on. The implementations are in the subpackages postgres, mysql and sqlite.
//
// To add a database:
//
//  1. Implement [Store] (store.go) in a new subpackage. That includes [Tx] for deliveries (tx.go), [Dialect] for the
//     application's statements (dialect.go), [Sweep] for expiry (sweep.go) and [Admin] for operators (admin.go).
//  2. Register it in package backends.
//  3. Add its migrations to package migrations, and a test database to package testdb.
//  4. Pass the contract tests in package storetest.
//
// The package may import only GORM and the packages under internal/sqlconn.
package store
