// Package dsn parses the DSNs that users pass to the CLI and to gormtest, without revealing their contents in errors.
// It imports only pgx, the MySQL driver and the standard library.
package dsn

import (
	"cmp"
	"errors"
	"regexp"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
)

// ConnectTimeout is the connection timeout for a DSN that does not specify one.
const ConnectTimeout = 5 * time.Second

// ErrMalformed means that a DSN is not in one of PostgreSQL's formats. It omits the cause: if a password is not properly
// escaped, the parser's message can contain part of it.
var ErrMalformed = errors.New("invalid PostgreSQL DSN: expected postgres://user:password@host:5432/database with special " +
	"characters percent-encoded, or host=... user=... password=... dbname=... with single quotes around values that have spaces")

var (
	postgresPattern = regexp.MustCompile(`^\s*(postgres(ql)?://|\w+\s*=)`)
	mysqlPattern    = regexp.MustCompile(`^\s*(mysql2?|mariadb)://|(^|@)(tcp[46]?|unix)\(|@(tcp|unix|\([^)]*\))?/`)
	sqlitePattern   = regexp.MustCompile(`^\s*(sqlite3?:|file:|:memory:)|\.(db|sqlite3?)(\?|$)`)

	// pathPattern matches the start of a file's URL or path. It takes precedence, because a path may contain "@/".
	pathPattern = regexp.MustCompile(`^\s*((sqlite3?|file)://|\.{0,2}[/\\]|[A-Za-z]:\\)`)

	// extensionPattern matches the extensions of SQLite files.
	extensionPattern = regexp.MustCompile(`(?i)\.(db3?|s3db|sl3|sqlite3?)(\?|\s*$)`)

	// serverPattern matches what only a server's DSN has: a URL scheme, a password, or a keyword outside the parameters.
	serverPattern = regexp.MustCompile(`://|:.*@|^[^?]*=`)

	passwordPattern = regexp.MustCompile(`(?s):.*@|\bpassword\s*=`)

	// serverPasswordPattern matches a password in a database's URL, in the MySQL driver's format, and as a keyword.
	serverPasswordPattern = regexp.MustCompile(`(?is)^[^/]*(postgres|mysql|mariadb)\w*://.*(:.*@|password=)` +
		`|^[^:/]*:(/?[^/].*)?@(tcp[46]?|unix)?(\(.*\))?/` +
		`|^\W*(\w+\s*=.*[\s;])?password\s*=`)
)

// Unquote removes surrounding whitespace and quotes, which a DSN keeps if it is read from a file without a shell, as
// with docker run --env-file. It never makes text blank.
func Unquote(text string) string {
	trimmed := strings.TrimSpace(text)
	for _, quote := range []string{`"`, `'`} {
		inner, opens := strings.CutPrefix(trimmed, quote)
		inner, closes := strings.CutSuffix(inner, quote)
		inner = strings.TrimSpace(inner)
		if opens && closes && inner != "" {
			return inner
		}
	}
	return cmp.Or(trimmed, text)
}

// HasPassword reports whether text may be a DSN that contains a password.
func HasPassword(text string) bool { return passwordPattern.MatchString(text) }

// IsServerDSNWithPassword is a stricter [HasPassword], for text that may also be an event ID or an endpoint's URL.
func IsServerDSNWithPassword(text string) bool { return serverPasswordPattern.MatchString(text) }

// Dialect returns the GORM dialect name for a DSN. The default is "postgres".
func Dialect(text string) string {
	switch {
	case postgresPattern.MatchString(text):
		return "postgres"
	case pathPattern.MatchString(text):
		return "sqlite"
	case mysqlPattern.MatchString(text):
		return "mysql"
	case sqlitePattern.MatchString(text), mayBePath(text) && extensionPattern.MatchString(text):
		return "sqlite"
	}
	return "postgres"
}

// IsBareName reports whether text has the format of no database, but could be a relative path, such as "data/shop".
func IsBareName(text string) bool { return Dialect(text) == "postgres" && mayBePath(text) }

// mayBePath is false for blank text, which selects the PostgreSQL server of the PG* environment variables.
func mayBePath(text string) bool {
	return strings.TrimSpace(text) != "" && !serverPattern.MatchString(text)
}

// Parse parses a PostgreSQL DSN in URL or keyword/value format. It ignores the parameters of other clients, such as
// pool_max_conns. Its errors never contain any part of text.
func Parse(text string) (*pgx.ConnConfig, error) {
	if Dialect(text) != "postgres" {
		return nil, errors.New("PostgreSQL is required, but the DSN is for " + Dialect(text))
	}
	text = escapeCredentials(strings.TrimSpace(text))
	config, err := pgx.ParseConfig(text)
	if err != nil {
		return nil, explainParseError(text, err)
	}
	if isMisparsed(text, config) || isForeignFormat(config) {
		return nil, ErrMalformed
	}
	if config.ConnectTimeout == 0 {
		config.ConnectTimeout = ConnectTimeout
	}
	removeClientParameters(config)
	return config, nil
}

// credentialsPattern matches a URL up to the last "@" before its host.
var credentialsPattern = regexp.MustCompile(`^postgres(ql)?://[^/?#]*@`)

// escapeCredentials percent-encodes each "@" in a URL's user and password. pgx ends them at the first one, and would
// take the rest of the password for the host.
func escapeCredentials(text string) string {
	return credentialsPattern.ReplaceAllStringFunc(text, func(prefix string) string {
		return strings.ReplaceAll(strings.TrimSuffix(prefix, "@"), "@", "%40") + "@"
	})
}

var (
	// foreignName matches the start of a JDBC URL, and the keywords of other clients, such as "Host" and "Username".
	foreignName = regexp.MustCompile(`(?i)[:/]|^(host|server|port|database|dbname|user(name)?|password)$`)

	// urlValue matches the value in a line from an environment file, such as DATABASE_URL=postgres://host/shop.
	urlValue = regexp.MustCompile(`^"?(postgres(ql)?|mysql)://`)
)

// isForeignFormat reports whether the DSN has another tool's format. The parser takes that for a list of server
// settings, and would connect to the default host instead of the one in the DSN.
func isForeignFormat(config *pgx.ConnConfig) bool {
	for name, value := range config.RuntimeParams {
		isCustomSetting := strings.Contains(name, ".") // It may have any value.
		if foreignName.MatchString(name) || !isCustomSetting && urlValue.MatchString(value) {
			return true
		}
	}
	return false
}

// ambiguousURL matches a URL with an "@" in its path or fragment, or with a "?" in what pgx takes for the credentials.
var ambiguousURL = regexp.MustCompile(`^postgres(ql)?://([^?]*[/#][^?]*|[^/@]*\?[^/@]*)@`)

// isMisparsed reports whether the parser mistook part of a password for another field, which connection errors would
// then print. In postgres://user:12/34@host/database, the host is "user" and the rest of the password is in the
// database name. In postgres://host?password=12@34, the host is "34".
func isMisparsed(text string, config *pgx.ConnConfig) bool {
	for parameter := range config.RuntimeParams {
		if strings.ContainsAny(parameter, "@ ") {
			return true
		}
	}
	return ambiguousURL.MatchString(text)
}
