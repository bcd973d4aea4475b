package compat_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/lib/pq"
	"go.opentelemetry.io/otel/sdk/trace"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/schema"
	"gorm.io/plugin/dbresolver"
	"gorm.io/plugin/opentelemetry/tracing"
	"gorm.io/plugin/prometheus"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/conformance"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

// pgDriver is a driver in one of its modes.
type pgDriver struct {
	name       string
	parameters []string
	libpq      bool
}

// drivers lists pgx in each of its query modes, and lib/pq with and without binary parameters.
var drivers = []pgDriver{pgxCacheStatement, pgxCacheDescribe, pgxDescribeExec, pgxExec, pgxSimple, libpqText, libpqBinary}

var (
	pgxCacheStatement = pgDriver{name: "pgx, cache_statement (its default)", parameters: []string{"default_query_exec_mode=cache_statement"}}
	pgxCacheDescribe  = pgDriver{name: "pgx, cache_describe", parameters: []string{"default_query_exec_mode=cache_describe"}}
	pgxDescribeExec   = pgDriver{name: "pgx, describe_exec", parameters: []string{"default_query_exec_mode=describe_exec"}}
	pgxExec           = pgDriver{name: "pgx, exec", parameters: []string{"default_query_exec_mode=exec"}}
	pgxSimple         = pgDriver{name: "pgx, simple_protocol", parameters: []string{"default_query_exec_mode=simple_protocol"}}
	libpqText         = pgDriver{name: "lib/pq", libpq: true}
	libpqBinary       = pgDriver{name: "lib/pq, binary_parameters", parameters: []string{"binary_parameters=yes"}, libpq: true}
)

func (d pgDriver) dsn(dsn string) string { return withParams(dsn, d.parameters...) }

// dialector returns the dialector that an application would pass to gorm.Open.
func (d pgDriver) dialector(dsn string) gorm.Dialector {
	config := postgres.Config{DSN: d.dsn(dsn)}
	if d.libpq {
		config.DriverName = "postgres"
	}
	return postgres.New(config)
}

func (d pgDriver) connect(dsn string) (driver.Connector, error) {
	if d.libpq {
		return pq.NewConnector(d.dsn(dsn))
	}
	config, err := pgx.ParseConfig(d.dsn(dsn))
	if err != nil {
		return nil, err
	}
	return stdlib.GetConnector(*config), nil
}

func (d pgDriver) sqlState(err error) string {
	if !d.libpq {
		return conformance.PgxState(err)
	}
	if pqErr, ok := errors.AsType[*pq.Error](err); ok {
		return string(pqErr.Code)
	}
	return ""
}

// cell returns a conformance configuration for the driver, with GORM's defaults.
func (d pgDriver) cell(name string) conformance.Cell {
	return conformance.Cell{Name: name, Dialector: d.dialector, State: d.sqlState}
}

// withParams adds parameters to a DSN in URL or keyword/value form.
func withParams(dsn string, parameters ...string) string {
	for _, parameter := range parameters {
		switch {
		case !strings.Contains(dsn, "://"):
			dsn += " " + parameter
		case strings.Contains(dsn, "?"):
			dsn += "&" + parameter
		default:
			dsn += "?" + parameter
		}
	}
	return dsn
}

func runCell(t *testing.T, cell conformance.Cell) {
	t.Helper()
	t.Run(cell.Name, func(t *testing.T) {
		t.Parallel()
		conformance.Run(t, cell)
	})
}

// TestDrivers runs the suite in each driver mode, with and without GORM's prepared statement cache and pipelining.
func TestDrivers(t *testing.T) {
	t.Parallel()
	for _, d := range drivers {
		for _, prepared := range []bool{false, true} {
			cell := d.cell(fmt.Sprintf("%s, PrepareStmt %t", d.name, prepared))
			cell.Gorm.PrepareStmt = prepared
			runCell(t, cell)
			if !d.libpq {
				cell.Name += ", pipelined"
				cell.Dialector = func(dsn string) gorm.Dialector { return pipeline.Open(d.dsn(dsn)) }
				runCell(t, cell)
			}
		}
	}
}

// wrappingConnector wraps another driver, as tracing and metrics libraries do.
type wrappingConnector struct{ driver.Connector }

func (w wrappingConnector) Connect(ctx context.Context) (driver.Conn, error) {
	conn, err := w.Connector.Connect(ctx)
	if err != nil {
		return nil, err
	}
	return struct {
		driver.Conn
		driver.ConnBeginTx
		driver.ExecerContext
		driver.QueryerContext
		driver.NamedValueChecker
	}{
		Conn:              conn,
		ConnBeginTx:       conn.(driver.ConnBeginTx),
		ExecerContext:     conn.(driver.ExecerContext),
		QueryerContext:    conn.(driver.QueryerContext),
		NamedValueChecker: conn.(driver.NamedValueChecker),
	}, nil
}

// usePlugin returns a hook that registers another GORM plugin.
func usePlugin(plugin func(dsn string) gorm.Plugin) func(testing.TB, *gorm.DB, string) {
	return func(t testing.TB, db *gorm.DB, dsn string) {
		t.Helper()
		requireNoError(t, db.Use(plugin(dsn)))
	}
}

var (
	resolver = usePlugin(func(dsn string) gorm.Plugin {
		return dbresolver.Register(dbresolver.Config{Replicas: []gorm.Dialector{postgres.Open(dsn)}})
	})
	traces = usePlugin(func(string) gorm.Plugin {
		return tracing.NewPlugin(tracing.WithTracerProvider(trace.NewTracerProvider()))
	})
	metrics = usePlugin(func(string) gorm.Plugin {
		return prometheus.New(prometheus.Config{DBName: "app", RefreshInterval: 3600})
	})
)

// withIsolation returns options that request an isolation level.
func withIsolation(level sql.IsolationLevel) []idempotency.Option {
	return []idempotency.Option{idempotency.WithTxOptions(&sql.TxOptions{Isolation: level})}
}

// TestSettings runs the suite with different GORM and plugin configurations, pool sizes, isolation levels and
// third-party plugins.
func TestSettings(t *testing.T) {
	t.Parallel()
	inTransaction := conformance.InTransaction
	for name, cell := range map[string]conformance.Cell{
		"SkipDefaultTransaction":                   {Gorm: gorm.Config{SkipDefaultTransaction: true}},
		"TranslateError":                           {Gorm: gorm.Config{TranslateError: true}},
		"DisableNestedTransaction":                 {Gorm: gorm.Config{DisableNestedTransaction: true}},
		"DisableNestedTransaction, in Transaction": {Gorm: gorm.Config{DisableNestedTransaction: true}, Handle: inTransaction},
		"AllowGlobalUpdate, FullSaveAssociations":  {Gorm: gorm.Config{AllowGlobalUpdate: true, FullSaveAssociations: true}},
		"QueryFields, CreateBatchSize":             {Gorm: gorm.Config{QueryFields: true, CreateBatchSize: 2}},
		"NamingStrategy, and a table in a schema": {
			Gorm:   gorm.Config{NamingStrategy: schema.NamingStrategy{TablePrefix: "app.", SingularTable: true}},
			Config: idempotency.Config{Table: "keys.of_events"},
		},

		"a pool of one connection":                 {Conns: 1},
		"a pool of one connection, in Transaction": {Conns: 1, Handle: inTransaction},
		"a wrapped driver": {Dialector: func(dsn string) gorm.Dialector {
			connector, err := pgxCacheStatement.connect(dsn)
			requireNoError(t, err)
			return postgres.New(postgres.Config{Conn: sql.OpenDB(wrappingConnector{Connector: connector})})
		}},

		"repeatable read":                         {Strict: true, Options: withIsolation(sql.LevelRepeatableRead)},
		"serializable":                            {Strict: true, Options: withIsolation(sql.LevelSerializable)},
		"serializable by default":                 {Strict: true, Sequential: true, Setup: serializable},
		"serializable by default, in Transaction": {Strict: true, Sequential: true, Setup: serializable, Handle: inTransaction},

		"dbresolver before":                        {Before: resolver},
		"dbresolver after, PrepareStmt":            {After: resolver, Gorm: gorm.Config{PrepareStmt: true}},
		"traces before, metrics after":             {Before: traces, After: metrics},
		"metrics before, traces after PrepareStmt": {Before: metrics, After: traces, Gorm: gorm.Config{PrepareStmt: true}},
	} {
		cell.Name = name
		if cell.Dialector == nil {
			cell.Dialector = pgxCacheStatement.dialector
		}
		runCell(t, cell)
	}
}

func serializable(_ *testing.T, dsn string) string {
	return withParams(dsn, "default_transaction_isolation=serializable")
}

// TestHandles runs the suite on each kind of *gorm.DB that an application may pass.
func TestHandles(t *testing.T) {
	t.Parallel()
	for _, handle := range conformance.Handles {
		for _, d := range []pgDriver{pgxCacheStatement, libpqText} {
			cell := d.cell(fmt.Sprintf("%s, %s, PrepareStmt %t", handle.Name, d.name, d.libpq))
			cell.Handle = handle
			cell.Gorm.PrepareStmt = d.libpq
			runCell(t, cell)
		}
	}
}
