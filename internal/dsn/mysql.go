package dsn

import (
	"cmp"
	"errors"
	"net/url"
	"regexp"
	"strings"

	"github.com/go-sql-driver/mysql"
)

var (
	// mysqlURL captures the user and password, the host and port or the socket, and the database with its parameters.
	// golang-migrate writes the address in the driver's format, as in mysql://user@tcp(host)/database.
	mysqlURL = regexp.MustCompile(`^\w+://(.*@)?(?:(?:(?:tcp)?\()?((?:[\w.-]*|\[.*\])(?::\d+)?)\)?|(unix\([^@]*\)))(/[^@]*)$`)

	// mysqlDSN matches only unambiguous DSNs. If the driver mistook part of a password for another field, it could be
	// printed; an unknown parameter, for example, is sent to the server in a SET statement.
	mysqlDSN = regexp.MustCompile(`^(.*@)?(tcp[46]?|unix)?(\([^@]*\))?/[^/@?]*(\?(\w+=[^/@&]*&?)*)?$`)

	// mysqlUnsafe matches a URL scheme, which the driver would parse as the user, and a parameter that makes it panic.
	mysqlUnsafe = regexp.MustCompile(`^\w+://|[?&]strict=`)

	sslModes = strings.NewReplacer("ssl-mode=DISABLED", "tls=false", "ssl-mode=PREFERRED", "tls=preferred",
		"ssl-mode=REQUIRED", "tls=skip-verify", "ssl-mode=VERIFY_IDENTITY", "tls=true")
)

var (
	// ErrMalformedMySQL means that a DSN is not in one of MySQL's formats.
	ErrMalformedMySQL = errors.New("invalid MySQL DSN: expected mysql://user:password@host:3306/database with special characters " +
		"percent-encoded, or user:password@tcp(host:3306)/database. Only the parameters of go-sql-driver/mysql are supported")

	errCustomMySQLTLS = errors.New("invalid MySQL DSN: tls must be true, false, skip-verify or preferred. " +
		"A TLS configuration that the application registers is not known to this program")
)

// ParseMySQL parses a MySQL URL or a DSN in the driver's format. Its error never contains any part of text.
// The DSN may omit the database's name.
func ParseMySQL(text string) (*mysql.Config, error) {
	text = strings.TrimSpace(text)
	parts := mysqlURL.FindStringSubmatch(text)
	if parts != nil {
		userInfo, err := url.PathUnescape(parts[1])
		if err != nil {
			return nil, ErrMalformedMySQL
		}
		address := cmp.Or(parts[3], "tcp("+parts[2]+")")
		text = userInfo + address + sslModes.Replace(parts[4])
	}
	if !mysqlDSN.MatchString(text) || mysqlUnsafe.MatchString(text) {
		return nil, ErrMalformedMySQL
	}
	config, err := mysql.ParseDSN(text)
	switch {
	case err == nil:
		return config, nil
	case strings.Contains(err.Error(), "unknown config name"): // The driver has no error value for this.
		return nil, errCustomMySQLTLS
	}
	return nil, ErrMalformedMySQL
}
