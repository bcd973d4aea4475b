package main

import (
	"context"
	"net"
	"net/url"

	"github.com/jackc/pgx/v5/pgxpool"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

// clients are the connections to a database. Each has its own pool.
type clients struct {
	gorm      *gorm.DB // gorm is opened with postgres.Open.
	pipelined *gorm.DB // pipelined is opened with pipeline.Open.
	pgx       *pgxpool.Pool
	network   net.Listener // network is nil if no latency is simulated.
}

func (d *database) open(ctx context.Context, s setting) (*clients, error) {
	c := &clients{}
	dsn := d.dsn
	if s.delay > 0 {
		to, err := url.Parse(dsn)
		if err != nil {
			return nil, err
		}
		c.network, err = startNetwork(to.Host, s.delay)
		if err != nil {
			return nil, err
		}
		to.Host = c.network.Addr().String()
		dsn = to.String()
	}
	var err error
	c.gorm, err = openGORM(postgres.Open(dsn), s.connections)
	if err != nil {
		return nil, err
	}
	c.pipelined, err = openGORM(pipeline.Open(dsn), s.connections)
	if err != nil {
		return nil, err
	}
	config, err := pgxpool.ParseConfig(dsn)
	if err != nil {
		return nil, err
	}
	config.MaxConns = int32(s.connections) //nolint:gosec // at most 8
	c.pgx, err = pgxpool.NewWithConfig(ctx, config)
	return c, err
}

func openGORM(dialector gorm.Dialector, connections int) (*gorm.DB, error) {
	db, err := gorm.Open(dialector, &gorm.Config{Logger: logger.Discard})
	if err != nil {
		return nil, err
	}
	pool, err := db.DB()
	if err != nil {
		return nil, err
	}
	pool.SetMaxOpenConns(connections)
	pool.SetMaxIdleConns(connections)
	return db, db.Use(idempotency.New(idempotency.Config{}))
}

func (c *clients) close() {
	for _, db := range []*gorm.DB{c.gorm, c.pipelined} {
		if pool, err := db.DB(); err == nil {
			_ = pool.Close()
		}
	}
	c.pgx.Close()
	if c.network != nil {
		_ = c.network.Close()
	}
}
