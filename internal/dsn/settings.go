package dsn

import (
	"errors"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"
)

// settingProblems has a fixed sentence for each setting that pgx can reject in a well-formed DSN. pgx has no error
// values for them, and its messages quote the DSN.
var settingProblems = []struct{ fromPgx, sentence string }{
	{"sslmode is invalid", "invalid sslmode (or PGSSLMODE): use disable, allow, prefer, require, verify-ca or verify-full"},
	{"unable to read CA file", "cannot read the file of sslrootcert (or PGSSLROOTCERT): check its path and permissions"},
	{"unable to read cert", "cannot read the file of sslcert (or PGSSLCERT): check its path and permissions"},
	{"unable to read sslkey", "cannot read the file of sslkey (or PGSSLKEY): check its path and permissions"},
	{"unable to add CA", "the file of sslrootcert (or PGSSLROOTCERT) contains no PEM certificate"},
	{"failed to decode sslkey", "the file of sslkey (or PGSSLKEY) contains no PEM key"},
	{"unable to find sslpassword", cannotDecryptKey},
	{"unable to decrypt key", cannotDecryptKey},
	{"unable to load cert", "the files of sslcert and sslkey (or PGSSLCERT and PGSSLKEY) are not a PEM certificate and its key"},
	{`both "sslcert" and "sslkey"`, "sslcert and sslkey (or PGSSLCERT and PGSSLKEY) must be set together"},
	// This is the prefix of all the messages above, so it must follow them.
	{"failed to configure TLS", "invalid TLS settings: check sslmode, sslrootcert, sslcert and sslkey"},

	{"invalid sslcertmode", "invalid sslcertmode: use disable, allow or require"},
	{"unknown channel_binding", "invalid channel_binding: use disable, prefer or require"},
	{"invalid require_auth", "invalid require_auth: use a list of authentication methods, such as scram-sha-256"},
	{"invalid connect_timeout", "invalid connect_timeout (or PGCONNECT_TIMEOUT): use a whole number of seconds"},
	{"unknown target_session_attrs", "invalid target_session_attrs: use any, read-write, read-only, primary, standby or prefer-standby"},
	{"failed to read service", "cannot find the service (or PGSERVICE): check its name and the service file"},
}

const cannotDecryptKey = "cannot decrypt the file of sslkey: sslpassword (or PGSSLPASSWORD) is missing or wrong"

// explainParseError replaces an error of pgx.ParseConfig with one that contains no part of the DSN.
func explainParseError(text string, err error) error {
	var parseErr *pgconn.ParseConfigError
	if !errors.As(err, &parseErr) || ambiguousURL.MatchString(text) {
		return ErrMalformed
	}
	for _, problem := range settingProblems {
		if strings.Contains(parseErr.Error(), problem.fromPgx) {
			return errors.New(problem.sentence)
		}
	}
	return ErrMalformed
}
