package main

import (
	"cmp"
	"database/sql"
	"errors"
	"net/url"
	"regexp"
	"strings"

	"github.com/go-sql-driver/mysql"
	gormmysql "gorm.io/driver/mysql"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/tooling/dsn"
)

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

func openMySQL(text string) (*sql.DB, gorm.Dialector, error) {
	config, err := parseMySQL(text)
	if err != nil {
		return nil, nil, err
	}
	config.Timeout = cmp.Or(config.Timeout, dsn.ConnectTimeout)
	pool, err := sql.Open("mysql", config.FormatDSN())
	return pool, gormmysql.New(gormmysql.Config{Conn: pool, SkipInitializeWithVersion: true}), err
}
