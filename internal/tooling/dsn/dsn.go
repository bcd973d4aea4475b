// Package dsn reads the name of a database that somebody typed, for the commands, and never tells what is in it.
package dsn

import (
	"errors"
	"net/url"
	"regexp"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
)

// ConnectTimeout is for servers that don't answer, where the DSN names no timeout of its own.
const ConnectTimeout = 5 * time.Second

// errMalformed says nothing of the cause: with a password that should have been escaped, the parser's message may
// contain a part of it.
var errMalformed = errors.New("the DSN is neither a URL, postgres://user:password@host:5432/database with special " +
	"characters percent-encoded, nor keywords and values, host=… user=… password=… dbname=…")

var (
	ofPostgres = regexp.MustCompile(`^\s*(postgres(ql)?://|\w+\s*=)`)
	ofMySQL    = regexp.MustCompile(`^\s*(mysql2?|mariadb)://|(^|@)(tcp[46]?|unix)\(|@/`)
	ofSQLite   = regexp.MustCompile(`^(sqlite3?:|file:|:memory:)|\.(db|sqlite3?)(\?|$)`)
)

// Dialect is what GORM calls the database of a DSN.
func Dialect(text string) string {
	switch {
	case ofPostgres.MatchString(text):
	case ofMySQL.MatchString(text):
		return "mysql"
	case ofSQLite.MatchString(text):
		return "sqlite"
	}
	return "postgres"
}

// Parse reads a URL, or keywords and values. Its error contains nothing of text.
func Parse(text string) (*pgx.ConnConfig, error) {
	if Dialect(text) != "postgres" {
		return nil, errors.New("this needs PostgreSQL, and the DSN is of " + Dialect(text))
	}
	text = strings.TrimSpace(text)
	config, err := pgx.ParseConfig(text)
	if err != nil || misread(text, config) {
		return nil, errMalformed
	}
	if config.ConnectTimeout == 0 {
		config.ConnectTimeout = ConnectTimeout
	}
	return config, nil
}

// misread reports whether the parser has taken a part of a password for something else, which the messages of a failure
// would then print. In postgres://user:12/34@host/database the host is user, and the rest of it the database's name; in
// password=12 34 dbname=database there is a parameter "34 dbname".
func misread(text string, config *pgx.ConnConfig) bool {
	for parameter := range config.RuntimeParams {
		if strings.ContainsAny(parameter, "@ ") {
			return true
		}
	}
	u, err := url.Parse(text)
	isURL := err == nil && (u.Scheme == "postgres" || u.Scheme == "postgresql")
	return isURL && strings.Contains(u.EscapedPath()+u.EscapedFragment(), "@")
}
