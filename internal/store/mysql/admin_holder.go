package mysql

import (
	"context"
	"database/sql"
	"slices"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// The queries in this file find a key that is in flight by its uncommitted row. The server's lock tables would not show
// it, because the lock of an inserted row is implicit until another transaction requests it. The queries
// therefore cannot identify the holder, and cannot detect one on another node of a cluster.

// DetectsHolders implements store.Admin.
func (admin) DetectsHolders() bool { return true }

// Holder implements store.Admin.
func (a admin) Holder(ctx context.Context, key store.Key) (*store.Holder, error) {
	sources, err := a.readUncommitted(ctx, func(r sqlbase.Reader) ([]string, error) {
		return r.FindSourcesAmong(key.EventID, []string{key.Source})
	})
	if err != nil || len(sources) == 0 {
		return nil, err
	}
	return &store.Holder{Description: "an uncommitted transaction"}, nil
}

// SourcesOf implements store.Admin. It needs both reads, because the first misses a key whose deletion is uncommitted.
func (a admin) SourcesOf(ctx context.Context, eventID string, known []string) ([]string, error) {
	find := func(r sqlbase.Reader) ([]string, error) { return r.FindSources(eventID, known) }
	written, err := a.readUncommitted(ctx, find)
	if err != nil {
		return nil, err
	}
	committed, err := sqlbase.ReadBounded(ctx, a.Admin, find)
	if err != nil {
		return nil, err
	}
	sources := slices.Concat(written, committed)
	slices.Sort(sources)
	return slices.Compact(sources), nil
}

// SourcesInFlight implements store.Admin.
func (a admin) SourcesInFlight(ctx context.Context, eventID string, known []string) ([]string, error) {
	written, err := a.readUncommitted(ctx, func(r sqlbase.Reader) ([]string, error) { return r.FindSources(eventID, known) })
	if err != nil || len(written) == 0 {
		return nil, err
	}
	committed, err := sqlbase.ReadBounded(ctx, a.Admin, func(r sqlbase.Reader) ([]string, error) {
		return r.FindSourcesAmong(eventID, written)
	})
	if err != nil {
		return nil, err
	}
	return slices.DeleteFunc(written, func(source string) bool { return slices.Contains(committed, source) }), nil
}

// readUncommitted is like sqlbase.ReadBounded, but sees the rows of open transactions.
func (a admin) readUncommitted(ctx context.Context, query func(sqlbase.Reader) ([]string, error)) (sources []string, err error) {
	ctx, cancel := sqlbase.WithBoundedTimeout(ctx)
	defer cancel()
	err = store.RunAdminTx(ctx, a.DB, sql.LevelReadUncommitted, func(tx gorm.ConnPool) error {
		sources, err = query(a.ReaderOn(ctx, tx).Bounded())
		return err
	})
	return sources, err
}
