package main

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/tooling/dsn"
)

// The tests with a server are in tests/stores.
func TestParseMySQL(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		" mysql://u:p%40s%2Fs@db/shop\n":           "u:p@s/s@tcp(db:3306)/shop",
		"mysql://u:12/3?4#@db:3307/shop":           "u:12/3?4#@tcp(db:3307)/shop",
		"mariadb://u@[::1]:3307/shop?tls=true":     "u@tcp([::1]:3307)/shop?tls=true",
		"mysql://u:p@db/shop?ssl-mode=REQUIRED":    "u:p@tcp(db:3306)/shop?tls=skip-verify",
		"mysql://u:p@tcp(db:3306)/shop":            "u:p@tcp(db:3306)/shop", // This is golang-migrate's format.
		"u:p@s/s=%@tcp(db)/shop?parseTime=True":    "u:p@s/s=%@tcp(db:3306)/shop?parseTime=true",
		"u:p@unix(/run/my.sock)/shop":              "u:p@unix(/run/my.sock)/shop",
		"mysql://u:p@unix(/run/my.sock)/shop":      "u:p@unix(/run/my.sock)/shop",
		"mysql://u:p@(db:3307)/shop":               "u:p@tcp(db:3307)/shop",
		"u:p@(db:3307)/shop?parseTime=true":        "u:p@tcp(db:3307)/shop?parseTime=true",
		"u:p@/shop":                                "u:p@tcp(127.0.0.1:3306)/shop",
		"u:p@tcp/shop":                             "u:p@tcp(127.0.0.1:3306)/shop",
		"u@unix/shop":                              "u@unix(/tmp/mysql.sock)/shop",
		"u:p@(secret)/x@tcp(db)":                   "",
		"mysql://u:secret@db":                      "",
		"mysql://u:secret/shop":                    "",
		"mysql://u:secret%@db/shop":                "",
		"mysql://u:12/secret@db":                   "",
		"mysql://u:secret@db/shop?ssl-ca=ca.pem":   "",
		"u:p@/secret@tcp(db)":                      "",
		"u:secret@tcp(db)/":                        "",
		"u:secret@tcp(db)/shop?parseTime=a_secret": "",
		"u:secret@tcp(db)/shop?strict=true":        "",
	} {
		got := ""
		config, err := parseMySQL(text)
		if err == nil {
			got = config.FormatDSN()
		}
		leaksSecret := err != nil && strings.Contains(err.Error(), "secret")
		if got != want || dsn.Dialect(text) != "mysql" || leaksSecret {
			t.Errorf("%s: got %q, dialect %s, error %v; want %q", text, got, dsn.Dialect(text), err, want)
		}
	}
	for _, text := range []string{"postgres://u@/shop.db", "host=db password=a@/b", "dbname = shop.db"} {
		if got := dsn.Dialect(text); got != "postgres" {
			t.Errorf("%s: got dialect %s, want postgres", text, got)
		}
	}
}

func TestOtherDatabasesWithoutConnecting(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "app.db")
	mysql := "u@unix(" + file + ")/shop"
	for _, c := range []struct {
		dsn, args string
		status    int
		want      string
	}{
		{mysql, "demo", 1, "PostgreSQL"},
		{file, "demo", 1, "PostgreSQL"},
		{file, "migrate sql", 0, "INSERT OR IGNORE"},
		{mysql, "migrate sql", 0, "ENGINE=InnoDB"},
		{mysql, "migrate sql --dialect sqlite", 0, "INSERT OR IGNORE"},
		{mysql, "migrate sql --dialect oracle", 1, "want postgres, mysql, mariadb or sqlite"},
	} {
		var out strings.Builder
		status := run(t.Context(), append(strings.Fields(c.args), "--dsn", c.dsn), &out, &out)
		if status != c.status || !strings.Contains(out.String(), c.want) {
			t.Errorf("%s: got status %d, want %d and %q in\n%s", c.args, status, c.status, c.want, &out)
		}
	}
}
