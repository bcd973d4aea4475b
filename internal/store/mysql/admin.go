package mysql

import (
	"context"
	"database/sql"
	"fmt"
	"slices"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// admin implements store.Admin.
type admin struct {
	sqlbase.Admin

	table store.Table
}

// Admin implements store.Store.
func (s *Store) Admin(db *gorm.DB) store.Admin {
	return admin{Admin: sqlbase.Admin{DB: db, Store: s}, table: s.table}
}

// SourcesOf implements store.Admin. It reads uncommitted rows, so it finds in-flight keys without the known sources.
func (a admin) SourcesOf(ctx context.Context, eventID string, _ []string) ([]string, error) {
	if err := a.checkSchema(ctx); err != nil {
		return nil, err
	}

	// The join supplies the source, so that the primary key finds the event ID.
	table := a.Store.QuotedTable()
	query := "SELECT k.source FROM (SELECT DISTINCT source FROM " + table + ") AS s STRAIGHT_JOIN " + table +
		" AS k ON k.source = s.source AND k.event_id = ? ORDER BY 1"
	var sources []string
	scan := func(rows *sql.Rows) error {
		var source string
		if err := rows.Scan(&source); err != nil {
			return err
		}
		sources = append(sources, source)
		return nil
	}
	err := store.RunAdminTx(ctx, a.DB, sql.LevelReadUncommitted, func(tx gorm.ConnPool) error {
		return store.Executor{Conn: tx, Logger: a.DB.Logger}.Query(ctx, scan, query, eventID)
	})
	if err != nil {
		return nil, err
	}
	return sources, nil
}

// Holder implements store.Admin. The key has no committed row, so any row that SourcesOf sees is an uncommitted one.
func (a admin) Holder(ctx context.Context, key store.Key) (*store.Holder, error) {
	sources, err := a.SourcesOf(ctx, key.EventID, nil)
	if err != nil {
		return nil, err
	}
	if !slices.Contains(sources, key.Source) {
		return nil, nil
	}
	return &store.Holder{Description: "a transaction that has not committed"}, nil
}

func (a admin) checkSchema(ctx context.Context) error {
	return store.RunAdminTx(ctx, a.DB, sql.LevelReadCommitted, func(tx gorm.ConnPool) error {
		if err := a.Store.CheckSchema(ctx, store.Executor{Conn: tx, Logger: a.DB.Logger}); err != nil {
			return fmt.Errorf("idempotency: check the schema: %w", err)
		}
		return nil
	})
}
