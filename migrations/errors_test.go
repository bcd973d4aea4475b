package migrations_test

import (
	"context"
	"database/sql"
	"errors"
	"testing"

	"github.com/DATA-DOG/go-sqlmock"

	"github.com/gorm-idempotency/idempotency/migrations"
)

// A driver may report a cancellation with an error of its own, such as "invalid connection" or "interrupted".
func TestErrorsWrapThatOfTheContext(t *testing.T) {
	t.Parallel()
	for name, call := range map[string]func(context.Context, *sql.DB) error{
		"Up":       func(ctx context.Context, pool *sql.DB) error { return migrations.Up(ctx, pool) },
		"Down":     func(ctx context.Context, pool *sql.DB) error { return migrations.Down(ctx, pool) },
		"Validate": func(ctx context.Context, pool *sql.DB) error { return migrations.Validate(ctx, pool) },
		"Status": func(ctx context.Context, pool *sql.DB) error {
			_, err := migrations.Status(ctx, pool)
			return err
		},
		"Warnings": func(ctx context.Context, pool *sql.DB) error {
			_, err := migrations.Warnings(ctx, pool)
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			interrupt := sqlmock.QueryMatcherFunc(func(_, _ string) error {
				cancel()
				return errors.New("interrupted")
			})
			pool, mock, err := sqlmock.New(sqlmock.QueryMatcherOption(interrupt))
			noError(t, err)
			defer pool.Close()
			mock.ExpectQuery("")

			err = call(ctx, pool)
			assertErrorContains(t, err, "interrupted")
			if !errors.Is(err, context.Canceled) {
				t.Errorf("got %v, want an error that wraps context.Canceled", err)
			}
		})
	}
}
