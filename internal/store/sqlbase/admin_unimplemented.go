package sqlbase

import (
	"context"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// unimplementedAdmin has the methods of store.Admin that MySQL or SQLite lacks. A store overrides those that it has.
type unimplementedAdmin struct{}

func (unimplementedAdmin) ListKeys(context.Context, store.Filter) (store.KeyPage, error) {
	return store.KeyPage{}, store.ErrNotImplemented
}

func (unimplementedAdmin) ListFailures(context.Context, store.Filter) ([]store.Failure, error) {
	return nil, store.ErrNotImplemented
}

func (unimplementedAdmin) Sources(context.Context) ([]string, error) {
	return nil, store.ErrNotImplemented
}

func (unimplementedAdmin) SourcesOf(context.Context, string, []string) ([]string, error) {
	return nil, store.ErrNotImplemented
}

func (unimplementedAdmin) SourcesInFlight(context.Context, string, []string) ([]string, error) {
	return nil, store.ErrNotImplemented
}

func (unimplementedAdmin) Holder(context.Context, store.Key) (*store.Holder, error) {
	return nil, store.ErrNotImplemented
}

func (unimplementedAdmin) CountByHour(context.Context) (store.HourlyCounts, error) {
	return store.HourlyCounts{}, store.ErrNotImplemented
}

func (unimplementedAdmin) Stats(context.Context, store.StatsParams) (store.Stats, error) {
	return store.Stats{}, store.ErrNotImplemented
}

func (unimplementedAdmin) Storage(context.Context) (store.Storage, error) {
	return store.Storage{}, store.ErrNotImplemented
}

func (unimplementedAdmin) SetRetention(context.Context, store.RetentionParams) (store.RetentionResult, error) {
	return store.RetentionResult{}, store.ErrNotImplemented
}
