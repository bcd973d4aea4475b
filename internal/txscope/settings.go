package txscope

import (
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
)

// watchedKey is the key of the function that ends a watched statement. GORM copies a statement's settings to those that it derives.
type watchedKey struct{ statement *gorm.Statement }

// watchStatement shows a statement that is about to be sent to the store, if the application's settings affect that.
func (r Router) watchStatement(db *gorm.DB) {
	if r.Settings == nil || db.Error != nil {
		return
	}
	if db.Statement.SQL.Len() > 0 {
		r.Settings.WatchSettings(db.Statement.SQL.String(), db.Statement.Vars)
	}
	if end := r.Settings.BeginStatement(gormconn.ConnOf(db)); end != nil {
		db.Statement.Settings.Store(watchedKey{db.Statement}, end)
	}
}

func endWatchedStatement(db *gorm.DB) {
	if end, isWatched := db.Statement.Settings.LoadAndDelete(watchedKey{db.Statement}); isWatched {
		end.(func())()
	}
}
