package main

import (
	"context"
	"crypto/sha512"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"gorm.io/driver/mysql"
	"gorm.io/driver/postgres"
	"gorm.io/driver/sqlite"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

var sources = map[string]idempotency.SourceConfig{
	"json":   {Digest: idempotency.JSONDigest("/attempt")},
	"custom": {Digest: idempotency.Digest{Name: "sha512:256", Sum: sha512.Sum512_256}, Retention: 90 * 24 * time.Hour},
}

var briefWait = idempotency.WithWait(10 * time.Millisecond)

// client combines a kind of connection with a way to call the library. Each client has its own pool and plugin, so
// that it has to detect the schema itself.
type client struct {
	name      string
	dialector gorm.Dialector
	call      func(db *gorm.DB, fn func(*gorm.DB) error) error
	db        *gorm.DB
}

func standalone(db *gorm.DB, fn func(*gorm.DB) error) error { return fn(db) }
func joined(db *gorm.DB, fn func(*gorm.DB) error) error     { return db.Transaction(fn) }

func openClients(ctx context.Context, dialect, dsn string) ([]client, error) {
	clients, err := clientsFor(dialect, dsn)
	if err != nil {
		return nil, err
	}
	for i, c := range clients {
		db, err := gorm.Open(c.dialector, &gorm.Config{Logger: logger.Discard, DisableAutomaticPing: true})
		if err != nil {
			return nil, err
		}
		if err := db.Use(idempotency.New(withIsolation(dialect, idempotency.Config{Sources: sources}))); err != nil {
			return nil, err
		}
		clients[i].db = db.WithContext(ctx)
	}
	return clients, nil
}

func clientsFor(dialect, dsn string) ([]client, error) {
	switch dialect {
	case "postgres":
		return postgresClients(dsn)
	case "mysql":
		return clientPair("plain", func() gorm.Dialector { return mysql.Open(dsn) }), nil
	case "sqlite":
		return clientPair("plain", func() gorm.Dialector { return sqlite.Open(dsn) }), nil
	}
	return nil, fmt.Errorf("unknown dialect %q", dialect)
}

func postgresClients(dsn string) ([]client, error) {
	config, err := pgx.ParseConfig(dsn)
	if err != nil {
		return nil, err
	}
	config.RuntimeParams["lock_timeout"] = "5s" // A statement that blocks in the server fails with a clear error.
	plain := clientPair("plain", func() gorm.Dialector {
		return postgres.New(postgres.Config{Conn: stdlib.OpenDB(*config)})
	})
	pipelined := clientPair("pipelined", func() gorm.Dialector {
		return postgres.New(postgres.Config{Conn: pipeline.OpenDB(stdlib.GetConnector(*config))})
	})
	return append(plain, pipelined...), nil
}

func clientPair(name string, newDialector func() gorm.Dialector) []client {
	return []client{
		{name: name, dialector: newDialector(), call: standalone},
		{name: name + "-joined", dialector: newDialector(), call: joined},
	}
}

func (c client) do(source, id, body string, handler func(*gorm.DB) error) (result *idempotency.Result, err error) {
	err = c.call(c.db, func(db *gorm.DB) error {
		result, err = idempotency.Do(db, source, id, []byte(body), handler, briefWait)
		return err
	})
	return result, err
}
