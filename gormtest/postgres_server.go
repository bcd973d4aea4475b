package gormtest

import (
	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/tempdb/pgtemplate"
)

// postgresServer implements server by copying a template database.
type postgresServer struct{ *pgtemplate.Template }

func openPostgresServer(serverDSN string) (postgresServer, error) {
	const maxIdle = 0 // Nothing could close a connection after the last test.
	template, err := pgtemplate.Open(serverDSN, maxIdle)
	return postgresServer{Template: template}, err
}

// Migrated implements server.
func (s postgresServer) Migrated() (string, error) { return s.Copy() }

func (postgresServer) dialector(dsn string) gorm.Dialector { return postgres.Open(dsn) }
