// Package pluginstate gives the library's other packages access to the plugin on a handle, without adding to its public API.
//
// It may import GORM and package store.
package pluginstate

import (
	"context"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// State is what a plugin knows about one database.
type State struct {
	Table     store.Table
	Store     store.Store
	Retention store.RetentionPolicy

	// RetryHorizons has the sources for which the application has set one.
	RetryHorizons map[string]time.Duration

	// RequireInbox makes idempotency.CheckSchema check the database's inbox table too.
	RequireInbox func()

	// RecordFailure lists an event that has failed before any call could claim it.
	RecordFailure func(ctx context.Context, source, id string, err error)
}

// Of returns the state of the plugin that is registered on db. It does no I/O. Check an application's handle with
// idempotency.ConfigOf first, which returns the documented errors.
func Of(db *gorm.DB) (State, error) {
	for _, registered := range db.Plugins {
		if p, ok := registered.(plugin); ok {
			return p.state(db)
		}
	}
	return State{}, store.Unsupported("the plugin is not registered")
}

// plugin is *idempotency.Plugin, whose package imports this one.
type plugin interface {
	state(db *gorm.DB) (State, error)
}

// Getter is embedded in the plugin, which thereby gets the unexported method that [Of] calls.
type Getter func(db *gorm.DB) (State, error)

func (get Getter) state(db *gorm.DB) (State, error) { return get(db) }
