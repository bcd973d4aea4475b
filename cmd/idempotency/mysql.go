package main

import (
	"cmp"
	"database/sql"
	"encoding/json"
	"errors"
	"math"
	"net/url"
	"regexp"
	"slices"
	"strings"

	"github.com/go-sql-driver/mysql"
	gormmysql "gorm.io/driver/mysql"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/inspection"
	"github.com/gorm-idempotency/idempotency/internal/store"
	mysqlstore "github.com/gorm-idempotency/idempotency/internal/store/mysql"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
	"github.com/gorm-idempotency/idempotency/internal/tooling/dsn"
)

// onMySQL is an application on MySQL or MariaDB. There every key has an end, and failures are not listed.
type onMySQL struct{ *application }

func (onMySQL) endless(*gorm.DB) (bool, error)                                { return false, nil }
func (onMySQL) failures(*gorm.DB, string, string) ([]postgres.Failure, error) { return nil, nil }

var (
	mysqlURL = regexp.MustCompile(`^\w+://(.*@)?(?:tcp\()?((?:[\w.-]*|\[.*\])(?::\d+)?)\)?(/[^@]*)$`)

	// What the driver takes for something else than a password may be printed. A parameter that it does not know goes
	// into a SET.
	mysqlDSN = regexp.MustCompile(`^(.*@)?((tcp[46]?|unix)\([^@]*\))?/[^/@?]+(\?(\w+=[^/@&]*&?)*)?$`)
	misread  = regexp.MustCompile(`^\w+://|[?&]strict=`) // the scheme as the user; a parameter at which the driver panics

	sslModes = strings.NewReplacer("ssl-mode=DISABLED", "tls=false", "ssl-mode=PREFERRED", "tls=preferred",
		"ssl-mode=REQUIRED", "tls=skip-verify", "ssl-mode=VERIFY_IDENTITY", "tls=true")
)

// parseMySQL is not in the package dsn, because gormtest would link the driver. Its error contains nothing of text.
func parseMySQL(text string) (config *mysql.Config, err error) {
	text = strings.TrimSpace(text)
	if parts := mysqlURL.FindStringSubmatch(text); parts != nil {
		text, err = url.PathUnescape(parts[1])
		text += "tcp(" + parts[2] + ")" + sslModes.Replace(parts[3])
	}
	if err == nil && mysqlDSN.MatchString(text) && !misread.MatchString(text) {
		if config, err := mysql.ParseDSN(text); err == nil {
			return config, nil
		}
	}
	return nil, errors.New("the DSN is neither mysql://user:password@host:3306/database, with special characters " +
		"percent-encoded, nor user:password@tcp(host:3306)/database, each with the parameters of go-sql-driver/mysql")
}

func (onMySQL) open(text string) (*sql.DB, gorm.Dialector, error) {
	config, err := parseMySQL(text)
	if err != nil {
		return nil, nil, err
	}
	config.Timeout = cmp.Or(config.Timeout, dsn.ConnectTimeout)
	pool, err := sql.Open("mysql", config.FormatDSN())
	return pool, gormmysql.New(gormmysql.Config{Conn: pool, SkipInitializeWithVersion: true}), err
}

func (a onMySQL) database() *sqlbase.Database { return sqlbase.New(mysqlstore.Dialect{}, a.table) }

func (a onMySQL) retentionApplies(db *gorm.DB, retentions store.Retentions) (bool, error) {
	executor := store.Executor{Conn: db.Statement.ConnPool, Logger: db.Logger}
	return a.database().RetentionApplies(db.Statement.Context, executor, retentions)
}

func (a onMySQL) count(db *gorm.DB) (postgres.Sample, error) {
	policy, err := inspection.RetentionOf(db)
	if err != nil {
		return postgres.Sample{}, err
	}
	sample, err := inspection.Count(db, a.table, math.MaxInt64, a.database().Deletable(policy.Minimum, 0))
	return sample, cmp.Or(idempotency.CheckSchema(db.Statement.Context, db), err)
}

// claimed reads what is not committed too. It names the sources, so that the primary key finds the id.
func (a onMySQL) claimed(db *gorm.DB, id string) (sources []string, err error) {
	table := db.Statement.Quote(a.table.String())
	err = db.Transaction(func(tx *gorm.DB) error {
		return tx.Raw("SELECT k.source FROM (SELECT DISTINCT source FROM "+table+") AS s STRAIGHT_JOIN "+table+
			" AS k ON k.source = s.source AND k.event_id = ? ORDER BY 1", id).Scan(&sources).Error
	}, &sql.TxOptions{Isolation: sql.LevelReadUncommitted, ReadOnly: true})
	return sources, cmp.Or(idempotency.CheckSchema(db.Statement.Context, db), err)
}

func (a onMySQL) holderOf(db *gorm.DB, source, id string) (string, json.RawMessage, error) {
	if sources, err := a.claimed(db, id); err != nil || !slices.Contains(sources, source) {
		return "", nil, err
	}
	return "a transaction that has not committed", json.RawMessage("{}"), nil
}
