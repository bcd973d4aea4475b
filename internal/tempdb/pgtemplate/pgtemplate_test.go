package pgtemplate

import (
	"testing"

	"github.com/jackc/pgx/v5"

	_ "github.com/gorm-idempotency/idempotency/internal/testrig/testpg" // It removes the caller's PG* variables.
)

func TestDSNOfAnotherDatabase(t *testing.T) {
	t.Parallel()
	for dsn, want := range map[string]string{
		"postgres://u:p%40ss@h:5433/main?application_name=a%20b": "postgres://u:p%40ss@h:5433/other?application_name=a%20b",
		"postgresql://u@h": "postgresql://u@h/other",
		"postgres://u@h/?dbname=main&sslmode=disable": "postgres://u@h/other?sslmode=disable",
		"postgres://u@h1:1,h2:2/main":                 "postgres://u@h1:1,h2:2/other",
		"host=h user=u dbname=main password='p w'":    "host=h user=u dbname=main password='p w' dbname=other",
	} {
		got := (&Template{dsn: dsn}).DSN("other")
		if config, err := pgx.ParseConfig(got); got != want || err != nil || config.Database != "other" {
			t.Errorf("%s: got %s, want %s; parse error: %v", dsn, got, want, err)
		}
	}
}
