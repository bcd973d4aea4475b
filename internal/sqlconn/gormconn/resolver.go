package gormconn

import (
	"context"

	"gorm.io/gorm"
)

// This file has what the library knows of gorm.io/plugin/dbresolver, which it does not import.

// resolverName is the name of that plugin and of its callbacks, and the prefix of its settings.
const resolverName = "gorm:db_resolver"

// HasResolver reports whether dbresolver is registered on db.
func HasResolver(db *gorm.DB) bool { return resolverOf(db) != nil }

// resolverOf returns the callback with which dbresolver chooses the pool of a query, or nil.
func resolverOf(db *gorm.DB) func(*gorm.DB) { return db.Callback().Query().Get(resolverName) }

// ResolveSource returns the pool that dbresolver would choose for db's statement if it were a write. It returns nil if the
// statement's table has no resolver. It requires HasResolver.
//
// dbresolver does not know a pool that gormtest has put in the original's place, so ResolveSource substitutes it if it is the
// handler's pool.
func ResolveSource(db *gorm.DB, handlerPool gorm.ConnPool) gorm.ConnPool {
	// This setting takes precedence over that of the Read clause. It must not stay in a chain that the application keeps.
	const writeSetting = resolverName + ":write"
	if _, wasSet := db.Statement.Settings.LoadOrStore(writeSetting, struct{}{}); !wasSet {
		defer db.Statement.Settings.Delete(writeSetting)
	}
	original := db.Statement.ConnPool
	db.Statement.ConnPool = nil // dbresolver keeps this if the table has no resolver.
	resolverOf(db)(db)
	source := db.Statement.ConnPool
	db.Statement.ConnPool = original
	if pool, isRouted := unwrapToPool(db.ConnPool).(*Pool); isRouted && Unwrap(source) == pool.Replaces && handlerPool == pool.DB {
		return db.ConnPool
	}
	return source
}

// HasSourceForAllTables reports whether dbresolver sends the writes of tables without a resolver of their own to another pool
// than that of db's Config. It requires HasResolver, and a comparable pool.
func HasSourceForAllTables(db *gorm.DB) bool {
	withoutTable := &gorm.DB{Config: db.Config}
	withoutTable.Statement = &gorm.Statement{DB: withoutTable, Context: context.Background()}
	source := ResolveSource(withoutTable, ConfiguredPool(db))
	return source != nil && Unwrap(source) != ConfiguredPool(db)
}

// IsResolverPool reports whether an unwrapped pool is one of dbresolver's sources or replicas.
func IsResolverPool(db *gorm.DB, pool gorm.ConnPool) (found bool) {
	type poolLister interface {
		Call(each func(gorm.ConnPool) error) error
	}
	if CheckComparable(pool) != nil {
		return false
	}
	for _, plugin := range db.Plugins { // In Config.Plugins, the application chooses the keys.
		if resolver, ok := plugin.(poolLister); ok && plugin.Name() == resolverName {
			_ = resolver.Call(func(listed gorm.ConnPool) error {
				found = found || Unwrap(listed) == pool
				return nil
			})
		}
	}
	return found
}
