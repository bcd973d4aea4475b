package portable

import (
	"context"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// sweep deletes the keys whose end has come.
type sweep struct {
	on       *Database
	together store.Together
}

// Sweep sweeps the table. Each key has an end.
func (d *Database) Sweep(_ store.Retentions, together store.Together) store.Sweep {
	return sweep{d, together}
}

// BeginAnew implements store.Sweep: each batch begins at the beginning.
func (sweep) BeginAnew() {}

// Look implements store.Sweep.
func (s sweep) Look(ctx context.Context) error {
	return s.together(ctx, true, func(e store.Executor) error { return s.on.CheckSchema(ctx, e) })
}

// Delete implements store.Sweep.
func (s sweep) Delete(ctx context.Context, limit int64) (deleted int64, more, free bool, err error) {
	err = s.together(ctx, false, func(e store.Executor) (err error) {
		deleted, err = e.Exec(ctx, s.on.Expired(s.on.name), limit)
		return err
	})
	if s.on.Meaning(err) == Held {
		return 0, false, false, nil
	}
	return deleted, deleted == limit, true, s.on.explain("sweep", err)
}
