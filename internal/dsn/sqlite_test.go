package dsn

import (
	"errors"
	"testing"
	"time"
)

func TestParseSQLitePaths(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		"shop.db":                         "shop.db",
		" data/Shop.SQLITE3\n":            "data/Shop.SQLITE3",
		"shop.db3?_fk=1":                  "shop.db3",
		"shop.db?":                        "shop.db",
		"/var/lib/shop":                   "/var/lib/shop",
		"../shop":                         "../shop",
		"./a=b":                           "./a=b",
		"/mnt/@/shop.db":                  "/mnt/@/shop.db",
		`C:\Users\me@home\shop`:           `C:\Users\me@home\shop`,
		"my shop #1 100%25.db":            "my shop #1 100%25.db",
		"what?.db":                        "what?.db",
		"what?now.db?cache=shared":        "what?now.db",
		"sqlite:shop":                     "shop",
		"sqlite://data/shop.db?_fk=1":     "data/shop.db",
		"sqlite3:///var/my%20shop#1.db":   "/var/my shop#1.db",
		"sqlite:////var/shop.db":          "//var/shop.db",
		"sqlite3://file:shop.db?mode=rwc": "shop.db",
		"file:shop":                       "shop",
		"file:/var/shop.db#fragment":      "/var/shop.db",
		"file:///var/a%3Fb%23c%25+.db":    "/var/a?b#c%+.db",
		"file://localhost/var/shop.db":    "/var/shop.db",
		"file://./shop.db":                "./shop.db",
		"file:100%.db?a;b":                "100%.db",
	} {
		file, err := ParseSQLite(text)
		if err != nil || file.Path != want || Dialect(text) != "sqlite" {
			t.Errorf("%q: got path %q, dialect %s, error %v; want %q", text, file.Path, Dialect(text), err, want)
		}
	}
}

func TestParseSQLiteParameters(t *testing.T) {
	t.Parallel()
	for query, want := range map[string]SQLite{
		"_journal_mode=WAL&_synchronous=FULL&_txlock=immediate": {ForeignKeys: true, BusyTimeout: DefaultBusyTimeout},
		"_busy_timeout=5000&_foreign_keys=off":                  {BusyTimeout: 5 * time.Second},
		"_timeout=0&_fk=true&mode=ro":                           {ForeignKeys: true, ReadOnly: true},
		"_pragma=busy_timeout(70)&_pragma=FOREIGN_KEYS(0)":      {BusyTimeout: 70 * time.Millisecond},
		"_pragma=busy_timeout%3D0&_pragma=query_only+=+'ON'":    {ForeignKeys: true, ReadOnly: true},
		"_timeout=0&_fk=0&immutable=1&vfs=unix-dotfile":         {ReadOnly: true, Immutable: true, VFS: "unix-dotfile"},
	} {
		want.Path = "shop.db"
		for _, prefix := range []string{"shop.db?", "file:shop.db?", "sqlite://shop.db?"} {
			got, err := ParseSQLite(prefix + query)
			if err != nil || got != want {
				t.Errorf("%s: got %+v, error %v; want %+v", prefix+query, got, err, want)
			}
		}
	}
}

func TestParseSQLiteErrors(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]error{
		":memory:":                           ErrInMemory,
		"file::memory:?cache=shared":         ErrInMemory,
		"file:shop?mode=memory":              ErrInMemory,
		"file:/shop.db?vfs=memdb":            ErrInMemory,
		"file:":                              ErrInMemory,
		"sqlite://":                          ErrInMemory,
		"sqlite://:memory:":                  ErrInMemory,
		"shop.db?_busy_timeout=5s":           ErrBusyTimeout,
		"postgress://u:secret@host/shop.db":  ErrNotAFile,
		"sqlite://user:secret@host/shop":     ErrNotAFile,
		"u:secret@host/shop.db":              ErrNotAFile,
		"user:secret?a=b@host/shop.db":       ErrNotAFile,
		"a.b=c password=secret dbname=my.db": ErrNotAFile,
	} {
		if _, err := ParseSQLite(text); !errors.Is(err, want) {
			t.Errorf("%s: got %v, want %v", text, err, want)
		}
	}
}

// A DSN that selects a server must never be taken for a file, however much it resembles one.
func TestServerDSNsAreNotFiles(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		" ":                               "postgres", // The PG* environment variables select the server.
		"postgres:///shop.db":             "postgres",
		"host=/run/postgresql dbname=a":   "postgres",
		"app.tenant=1 dbname=shop.db3":    "postgres",
		"jdbc:postgresql://host/shop.db3": "postgres",
		"user:secret@host/shop":           "postgres",
		"file:secret@/shop":               "mysql",
		"sqlite:secret@tcp(host)/shop.db": "mysql",
		"unix(/run/my.sock)/shop.db":      "mysql",
	} {
		if got := Dialect(text); got != want || IsBareName(text) {
			t.Errorf("%q: got dialect %s and bare name %t, want %s and false", text, got, IsBareName(text), want)
		}
	}
}
