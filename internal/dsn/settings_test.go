package dsn

import (
	"os"
	"strings"
	"testing"
)

func TestParseNamesTheInvalidSetting(t *testing.T) {
	t.Chdir(t.TempDir())
	for name, content := range map[string]string{
		"secret.txt": "secret",
		"secret.key": "-----BEGIN KEY-----\nAAAA\n-----END KEY-----\n",
		"secret.enc": "-----BEGIN KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: DES-CBC,0000000000000000\n\nAAAA\n-----END KEY-----\n",
	} {
		if err := os.WriteFile(name, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	for settings, want := range map[string]string{
		"sslmode=secret": "invalid sslmode",
		"sslmode=verify-full sslrootcert=secret.pem": "cannot read the file of sslrootcert",
		"sslrootcert=.":                                           "cannot read the file of sslrootcert",
		"sslrootcert=secret.txt":                                  "contains no PEM certificate",
		"sslcert=secret.txt":                                      "must be set together",
		"sslcert=secret.pem sslkey=secret.key":                    "cannot read the file of sslcert",
		"sslcert=secret.txt sslkey=secret.pem":                    "cannot read the file of sslkey",
		"sslcert=secret.txt sslkey=secret.txt":                    "contains no PEM key",
		"sslcert=secret.txt sslkey=secret.key":                    "not a PEM certificate and its key",
		"sslcert=secret.txt sslkey=secret.enc":                    "cannot decrypt",
		"sslcert=secret.txt sslkey=secret.enc sslpassword=secret": "cannot decrypt",
		"sslcertmode=secret":                                      "invalid sslcertmode",
		"channel_binding=secret":                                  "invalid channel_binding",
		"require_auth=secret":                                     "invalid require_auth",
		"connect_timeout=secret":                                  "invalid connect_timeout",
		"target_session_attrs=secret":                             "invalid target_session_attrs",
		"service=secret servicefile=secret.conf":                  "cannot find the service",
	} {
		for _, text := range []string{
			"host=db password=secret " + settings,
			"postgres://app:secret@db/shop?" + strings.ReplaceAll(settings, " ", "&"),
		} {
			_, err := Parse(text)
			if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "secret") {
				t.Errorf("%s: got %v, want %q and no part of the DSN", text, err, want)
			}
		}
	}
}
