// Package mocked tells the stores which connections belong to a mock of a unit test. A mock rejects statements that the
// test does not expect, so the stores leave out those that no test could foresee: writes of failures, which run in the
// background, and lock reservations.
//
// Only package gormtest sets the marker. In a program that does not import it, nothing is a mock.
//
// The package may import GORM and package store.
package mocked

import (
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Marker recognizes mocks.
type Marker interface {
	// IsMock reports whether a pool or a *sql.Conn belongs to a mock. It does no I/O.
	IsMock(conn store.Querier) bool

	// Register is called for each handle that a plugin is registered on, with the plugin's store for it.
	Register(db *gorm.DB, keys store.Store)
}

var marker Marker

// Set sets the marker. It may be called only during package initialization.
func Set(m Marker) { marker = m }

// Is reports whether a pool or a *sql.Conn belongs to a mock.
func Is(conn store.Querier) bool { return marker != nil && marker.IsMock(conn) }

// Register passes a handle and its store to the marker, which cannot otherwise learn the dialect of a mock.
func Register(db *gorm.DB, keys store.Store) {
	if marker != nil {
		marker.Register(db, keys)
	}
}
