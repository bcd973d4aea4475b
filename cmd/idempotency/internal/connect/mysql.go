package connect

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net/url"
	"regexp"
	"strings"
	"time"

	"github.com/go-sql-driver/mysql"
	gormmysql "gorm.io/driver/mysql"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/tooling/dsn"
)

var (
	// mysqlURL captures the user and password, the host and port or the socket, and the database with its parameters.
	// golang-migrate writes the address in the driver's format, as in mysql://user@tcp(host)/database.
	mysqlURL = regexp.MustCompile(`^\w+://(.*@)?(?:(?:(?:tcp)?\()?((?:[\w.-]*|\[.*\])(?::\d+)?)\)?|(unix\([^@]*\)))(/[^@]*)$`)

	// mysqlDSN matches only unambiguous DSNs. If the driver mistook part of a password for another field, it could be
	// printed; an unknown parameter, for example, is sent to the server in a SET statement.
	mysqlDSN = regexp.MustCompile(`^(.*@)?(tcp[46]?|unix)?(\([^@]*\))?/[^/@?]+(\?(\w+=[^/@&]*&?)*)?$`)

	// mysqlUnsafe matches a URL scheme, which the driver would parse as the user, and a parameter that makes it panic.
	mysqlUnsafe = regexp.MustCompile(`^\w+://|[?&]strict=`)

	sslModes = strings.NewReplacer("ssl-mode=DISABLED", "tls=false", "ssl-mode=PREFERRED", "tls=preferred",
		"ssl-mode=REQUIRED", "tls=skip-verify", "ssl-mode=VERIFY_IDENTITY", "tls=true")
)

var (
	errMalformedMySQLDSN = errors.New("invalid MySQL DSN: expected mysql://user:password@host:3306/database with special characters " +
		"percent-encoded, or user:password@tcp(host:3306)/database. Only the parameters of go-sql-driver/mysql are supported")

	errCustomMySQLTLS = errors.New("invalid MySQL DSN: tls must be true, false, skip-verify or preferred. " +
		"The CLI cannot use a TLS configuration that the application registers")
)

// ParseMySQL parses a MySQL URL or a DSN in the driver's format. Its error never contains any part of text.
//
// It is not in package dsn, because gormtest would then link the MySQL driver.
func ParseMySQL(text string) (*mysql.Config, error) {
	text = strings.TrimSpace(text)
	parts := mysqlURL.FindStringSubmatch(text)
	if parts != nil {
		userInfo, err := url.PathUnescape(parts[1])
		if err != nil {
			return nil, errMalformedMySQLDSN
		}
		address := cmp.Or(parts[3], "tcp("+parts[2]+")")
		text = userInfo + address + sslModes.Replace(parts[4])
	}
	if !mysqlDSN.MatchString(text) || mysqlUnsafe.MatchString(text) {
		return nil, errMalformedMySQLDSN
	}
	config, err := mysql.ParseDSN(text)
	switch {
	case err == nil:
		return config, nil
	case strings.Contains(err.Error(), "unknown config name"): // The driver has no error value for this.
		return nil, errCustomMySQLTLS
	}
	return nil, errMalformedMySQLDSN
}

func openMySQL(text string) (*sql.DB, gorm.Dialector, error) {
	config, err := ParseMySQL(text)
	if err != nil {
		return nil, nil, err
	}
	config.Timeout = cmp.Or(config.Timeout, dsn.ConnectTimeout)
	pool, err := sql.Open("mysql", config.FormatDSN())
	if err != nil {
		return nil, nil, err
	}
	return pool, gormmysql.New(gormmysql.Config{Conn: pool, SkipInitializeWithVersion: true}), nil
}

var errPostgresServer = errors.New("the DSN is for MySQL, but the server is PostgreSQL: " +
	"correct the port (usually 3306), or use postgres://user:password@host:5432/database")

// pingMySQL limits the wait for the server's greeting, because the driver's timeout covers only the dial. The limit is
// long, since a server may be resuming or resolving the client's name. PostgreSQL never speaks first, and is recognized
// sooner.
func pingMySQL(ctx context.Context, pool *sql.DB, text string) error {
	config, err := ParseMySQL(text)
	if err != nil {
		return err
	}
	const probeDelay = time.Second
	limit := max(time.Minute, config.Timeout)
	errSilent := fmt.Errorf("no response within %.0f seconds: check that the host and port are those of a MySQL or MariaDB server", limit.Seconds())
	limited, stop := context.WithTimeoutCause(ctx, limit, errSilent)
	defer stop()
	pingCtx, cancel := context.WithCancelCause(limited)
	defer cancel(nil)
	probe := time.AfterFunc(probeDelay, func() {
		if dsn.IsPostgresServer(pingCtx, config.Net, config.Addr) {
			cancel(errPostgresServer)
		}
	})
	defer probe.Stop()

	err = pool.PingContext(pingCtx)
	gaveUp := pingCtx.Err() != nil && ctx.Err() == nil
	if err != nil && gaveUp {
		return context.Cause(pingCtx)
	}
	return err
}
