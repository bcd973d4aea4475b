// Package sqlbase has the SQL and the scanning that are identical in MySQL and SQLite. It never asks which database it
// is on: packages mysql and sqlite decide which statements to send, and in which transaction.
//
// It may import GORM, package store and the packages under internal/sqlconn.
package sqlbase
