package dsn

import (
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	_ "github.com/gorm-idempotency/idempotency/internal/testrig/testpg" // It removes the caller's PG* variables.
)

// The parser can mistake an unescaped password for other parts of the DSN. No part of it may appear in an error.
func TestParseRejectsUnescapedPasswords(t *testing.T) {
	t.Parallel()
	for _, text := range []string{
		"nonsense",
		"postgres://someone:se%cret@localhost/db",
		"postgres://someone:secret/word@localhost/db",
		"postgres://someone:12/34secret@localhost/db", // This parses as host "someone" and port 12.
		"postgres://someone:12#34secret@localhost/db",
		"postgres://someone:12?34secret@localhost/db",
		"postgres://someone:1^2@34/secret@localhost/db",
		"postgres://localhost?password=12@secret",
		"postgres://someone:secret@localhost:port/db",
		"postgres://someone@localhost/db?sslmode=disable&12secret@localhost/db",
		"postgres://someone:12/secret?a=34@localhost/db?sslmode=disable",
		"postgres://someone:12/sec ret?a=34@localhost",
		"postgres://someone:sec ret@localhost/db",
		"postgres://localhost/db password=secret",
		"postgres://localhost/db?user=someone password=secret",
		"postgres://localhost/db?user=someone?password=secret",
		"postgres://localhost/db?user=someone;Pwd=secret",
		"postgres://localhost/db?password=12&sec ret=34",
		"postgres://localhost/db?password=sec ret&sslmode=12=34",
		"postgres://localhost/db?password=sec ret",
		"host=localhost password='sec ret",
		"host=localhost password=12 secret dbname=db",
	} {
		config, err := Parse(text)
		if err == nil {
			t.Errorf("%s: got host %q and database %q, want an error", text, config.Host, config.Database)
			continue
		}
		for _, part := range []string{"12", "34", "se%cret", "secret", "sec ret", "someone"} {
			if strings.Contains(err.Error(), part) {
				t.Errorf("%s: the error contains %q: %v", text, part, err)
			}
		}
	}
}

// These parse as server settings without a host, which would select the default server.
func TestParseRejectsOtherToolsFormats(t *testing.T) {
	t.Parallel()
	for _, text := range []string{
		"jdbc:postgresql://db.example.com:5433/shop?user=app",
		"DATABASE_URL=postgres://app@db.example.com/shop",
		`DSN="postgres://app@db.example.com/shop"`,
		"Host=db.example.com;Port=5433;Database=shop",
		"Server=db.example.com dbname=shop",
	} {
		if config, err := Parse(text); err == nil {
			t.Errorf("%s: got host %q, want an error", text, config.Host)
		}
	}
}

func TestParseAcceptsBothFormats(t *testing.T) {
	t.Parallel()
	for text, timeout := range map[string]time.Duration{
		" postgres://u:p%40ss%2Fword@db.example.com:5433/orders%40home\n":                                        5 * time.Second,
		"postgres://u:p@ss%2Fword@db.example.com:5433/orders%40home?application_name=a@b":                        5 * time.Second,
		"host=db.example.com port=5433 user=u password='p@ss/word' dbname=orders@home":                           5 * time.Second,
		"postgresql://u:p%40ss%2Fword@db.example.com:5433/orders%40home?connect_timeout=7&application_name=mine": 7 * time.Second,
	} {
		config, err := Parse(text)
		if err != nil {
			t.Errorf("%s: %v", text, err)
			continue
		}
		if config.Host != "db.example.com" || config.Port != 5433 || config.User != "u" || config.Password != "p@ss/word" ||
			config.Database != "orders@home" || config.ConnectTimeout != timeout {
			t.Errorf("%s: got %s:%d, user %s, database %s, timeout %v; want db.example.com:5433, u, orders@home, %v",
				text, config.Host, config.Port, config.User, config.Database, config.ConnectTimeout, timeout)
		}
	}
}

func TestParseIgnoresClientParameters(t *testing.T) {
	t.Parallel()
	for parameters, wantMode := range map[string]pgx.QueryExecMode{
		"pool_max_conns=10 keepalives_idle=30 fallback_application_name=app": pgx.QueryExecModeCacheStatement,
		"binary_parameters=no":        pgx.QueryExecModeCacheStatement,
		"binary_parameters=yes":       pgx.QueryExecModeExec,
		"prefer_simple_protocol=true": pgx.QueryExecModeExec,
		"binary_parameters=yes default_query_exec_mode=simple_protocol": pgx.QueryExecModeSimpleProtocol,
	} {
		config, err := Parse("host=db search_path=app TimeZone=Asia/Shanghai " + parameters)
		if err != nil {
			t.Fatalf("%s: %v", parameters, err)
		}
		for parameter := range strings.FieldsSeq(parameters) {
			name, _, _ := strings.Cut(parameter, "=")
			if _, isSent := config.RuntimeParams[name]; isSent {
				t.Errorf("%s would be sent to the server", name)
			}
		}
		keepsSettings := config.RuntimeParams["search_path"] == "app" && config.RuntimeParams["TimeZone"] == "Asia/Shanghai"
		if !keepsSettings || config.DefaultQueryExecMode != wantMode {
			t.Errorf("%s: got %v and mode %v, want both settings and %v", parameters, config.RuntimeParams, config.DefaultQueryExecMode, wantMode)
		}
	}
}

func TestUnquote(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		` "shop.db"` + "\r\n":    "shop.db",
		`' host=db '`:            "host=db",
		`host=db password='a b'`: "host=db password='a b'",
		`"shop.db'`:              `"shop.db'`,
		`"`:                      `"`,
		`""`:                     `""`, // A blank DSN would select the server of the PG* environment variables.
		" ":                      " ",
	} {
		if got := Unquote(text); got != want {
			t.Errorf("Unquote(%q) = %q, want %q", text, got, want)
		}
	}
}

func TestIsServerDSNWithPassword(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]bool{
		"postgresql://app:secret@db/shop":                true,
		"DATABASE_URL=postgres://app:secret@db/shop":     true,
		"jdbc:postgresql://db/shop?password=secret":      true,
		"app:se/cret@tcp(db:3306)/shop":                  true,
		"app:secret@/shop":                               true,
		"password=secret host=db":                        true,
		"host=db password = secret":                      true,
		"postgres://app@db/shop":                         false,
		"user:ann@example.com/1":                         false,
		`POST /orders:cancel "ann@example.com" 8e03978e`: false,
		"https://app:secret@shop.example/hook":           false,
		"http://localhost:8080/@/hook?password=secret":   false,
	} {
		if got := IsServerDSNWithPassword(text); got != want {
			t.Errorf("%s: got %t, want %t", text, got, want)
		}
	}
}
