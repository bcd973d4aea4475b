// Package dsn parses the DSNs that users pass to the CLI, without revealing their contents in errors. It imports only
// pgx and the standard library.
package dsn

import (
	"errors"
	"net/url"
	"regexp"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
)

// ConnectTimeout is the connection timeout for a DSN that does not specify one.
const ConnectTimeout = 5 * time.Second

// errMalformed omits the cause. If a password is not properly escaped, the parser's message can contain part of it.
var errMalformed = errors.New("the DSN is neither a URL, postgres://user:password@host:5432/database with special " +
	"characters percent-encoded, nor keywords and values, host=… user=… password=… dbname=…")

var (
	postgresPattern = regexp.MustCompile(`^\s*(postgres(ql)?://|\w+\s*=)`)
	mysqlPattern    = regexp.MustCompile(`^\s*(mysql2?|mariadb)://|(^|@)(tcp[46]?|unix)\(|@/`)
	sqlitePattern   = regexp.MustCompile(`^(sqlite3?:|file:|:memory:)|\.(db|sqlite3?)(\?|$)`)
)

// Dialect returns the GORM dialect name for a DSN. The default is "postgres".
func Dialect(text string) string {
	switch {
	case postgresPattern.MatchString(text):
		return "postgres"
	case mysqlPattern.MatchString(text):
		return "mysql"
	case sqlitePattern.MatchString(text):
		return "sqlite"
	}
	return "postgres"
}

// Parse parses a PostgreSQL DSN in URL or keyword/value format. Its errors never contain any part of text.
func Parse(text string) (*pgx.ConnConfig, error) {
	if Dialect(text) != "postgres" {
		return nil, errors.New("this needs PostgreSQL, and the DSN is of " + Dialect(text))
	}
	text = strings.TrimSpace(text)
	config, err := pgx.ParseConfig(text)
	if err != nil || isMisparsed(text, config) {
		return nil, errMalformed
	}
	if config.ConnectTimeout == 0 {
		config.ConnectTimeout = ConnectTimeout
	}
	return config, nil
}

// isMisparsed reports whether the parser mistook part of a password for another field, which connection errors would
// then print. In postgres://user:12/34@host/database, the host is "user" and the rest of the password is in the
// database name. In "password=12 34 dbname=database", there is a parameter named "34 dbname".
func isMisparsed(text string, config *pgx.ConnConfig) bool {
	for parameter := range config.RuntimeParams {
		if strings.ContainsAny(parameter, "@ ") {
			return true
		}
	}
	u, err := url.Parse(text)
	if err != nil {
		return false
	}
	isURL := u.Scheme == "postgres" || u.Scheme == "postgresql"
	return isURL && strings.Contains(u.EscapedPath()+u.EscapedFragment(), "@")
}
