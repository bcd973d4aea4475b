package main

import (
	"errors"
	"io"
	"net"
	"net/http"
	"net/url"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/cmd/idempotency/internal/connect"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// dsnWithDeadLetter returns a database in which the message evt_1 has failed.
func dsnWithDeadLetter(t *testing.T) string {
	t.Helper()
	dsn := testdb.Of(t).DSN(t)
	db := testsql.Open(t, dsn)
	pool, err := db.DB()
	if err != nil {
		t.Fatal(err)
	}
	if err := migrations.Up(t.Context(), pool, migrations.WithInbox()); err != nil {
		t.Fatal(err)
	}
	in, err := inbox.New(db, inbox.Config{})
	if err != nil {
		t.Fatal(err)
	}
	in.Handle("shop", func(*gorm.DB, inbox.Message) error { return idempotency.Permanent(errors.New("unknown currency")) })
	if err := errors.Join(in.Add(db, inbox.Message{Source: "shop", ID: "evt_1", Body: []byte("card 4242")}), in.RunOnce(t.Context())); err != nil {
		t.Fatal(err)
	}
	return dsn
}

// page sends a GET request or, given a form, a POST request. It follows redirects.
func (s serveProcess) page(t *testing.T, query string, form url.Values) string {
	t.Helper()
	target := "http://" + s.address + "/?" + query
	var response *http.Response
	var err error
	if form == nil {
		response, err = http.Get(target)
	} else {
		response, err = http.PostForm(target, form)
	}
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// form returns what the button of a confirmation page submits.
func (s serveProcess) form(t *testing.T, query string) url.Values {
	t.Helper()
	order := regexp.MustCompile(`name="order" value="([^"]*)"`).FindStringSubmatch(s.page(t, query, nil))
	if order == nil {
		t.Fatal("got a confirmation without a form")
	}
	return url.Values{"order": {order[1]}}
}

func TestServeNeedsFlagsForActionsAndPayloads(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := dsnWithDeadLetter(t)
		plain := startServe(t, "--dsn", dsn)
		full := startServe(t, "--dsn", dsn, "--allow-actions", "--show-payloads")

		body := plain.page(t, "id=evt_1", nil)
		for text, want := range map[string]bool{"unknown currency": true, "serve --allow-actions": true, "serve --show-payloads": true, "card 4242": false} {
			if strings.Contains(body, text) != want {
				t.Errorf("without flags: got %t for %q, want %t:\n%s", !want, text, want, body)
			}
		}
		if body := full.page(t, "id=evt_1", nil); !strings.Contains(body, "card 4242") {
			t.Errorf("got a page without the payload:\n%s", body)
		}

		form := full.form(t, "confirm=retry&dead")
		if body := plain.page(t, "", form); !strings.Contains(body, "read-only") {
			t.Errorf("without flags: got %s, want an error", body)
		}
		if body := full.page(t, "", form); !strings.Contains(body, "Retried 1 message<") {
			t.Errorf("got a page without the result:\n%s", body)
		}

		plain.stop()
		_, stderr := full.stop()
		for _, want := range []string{"web UI: retry kind=dead", `remote="127.0.0.1:`, "changed=1"} {
			if !strings.Contains(stderr, want) {
				t.Errorf("want %q in\n%s", want, stderr)
			}
		}
	})
}

func TestServeOpensSQLiteForWritingOnlyWithActions(t *testing.T) {
	t.Parallel()
	for command, want := range map[*serveCommand]connect.Access{{}: connect.ReadOnly, {showPayloads: true}: connect.ReadOnly, {allowActions: true}: connect.ReadWrite} {
		command.prepare(nil, nil)
		if command.access != want {
			t.Errorf("%+v: got access %d, want %d", command, command.access, want)
		}
	}
}

func TestServeBeyondLoopbackWarnsAndHidesErrors(t *testing.T) {
	t.Parallel()
	for ip, isLocal := range map[string]bool{"127.0.0.1": true, "::1": true, "0.0.0.0": false, "::": false, "192.0.2.1": false} {
		address := &net.TCPAddr{IP: net.ParseIP(ip), Port: 8090}
		plain := &serveCommand{}
		if got := plain.exposureWarning(address); (got == "") != isLocal {
			t.Errorf("%s: got the warning %q", ip, got)
		}
		if got := plain.uiConfig(address).Errors.Enabled; got != isLocal {
			t.Errorf("%s: got %t for showing errors, want %t", ip, got, isLocal)
		}

		full := &serveCommand{allowActions: true, showPayloads: true}
		if got := full.exposureWarning(address); !isLocal && !strings.Contains(got, "payloads, and retry, cancel, settle or discard") {
			t.Errorf("%s: got the warning %q, want one about payloads and actions", ip, got)
		}
		if !full.uiConfig(address).Errors.Enabled {
			t.Errorf("%s: errors are hidden despite --show-payloads", ip)
		}
	}
}

func TestServeRejectsAFormForAnotherDatabase(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		productionDSN := dsnWithDeadLetter(t)
		stagingDSN := dsnWithDeadLetter(t)
		production := startServe(t, "--dsn", productionDSN, "--allow-actions")
		staging := startServe(t, "--dsn", stagingDSN, "--allow-actions")
		stagingReplica := startServe(t, "--dsn", stagingDSN, "--allow-actions")
		form := staging.form(t, "confirm=discard&dead")

		if body := production.page(t, "", form); !strings.Contains(body, "another database") {
			t.Errorf("got a page without the rejection:\n%s", body)
		}
		runSteps(t, productionDSN, []step{{args: "list --dead", want: "evt_1"}})
		if body := stagingReplica.page(t, "", form); !strings.Contains(body, "Discarded 1 message<") {
			t.Errorf("got a page without the result:\n%s", body)
		}
	})
}

func TestEveryPageOfServeNamesItsDatabase(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := dsnWithDeadLetter(t)
		var name string
		query := perDatabase(t, "SELECT current_database()", "SELECT DATABASE()", "SELECT file FROM pragma_database_list WHERE name = 'main'")
		if err := testsql.Open(t, dsn).Raw(query).Scan(&name).Error; err != nil || name == "" {
			t.Fatalf("got the name %q, and error %v", name, err)
		}
		name = filepath.Base(name) // SQLite resolves symbolic links in the directory.
		server := startServe(t, "--dsn", dsn, "--allow-actions")
		pages := []string{server.page(t, "", url.Values{"order": {"damaged"}})}
		for _, query := range words("", "id=evt_1", "id=unknown", "dead", "pending", "failed", "confirm=discard&dead", "dead&since=malformed") {
			pages = append(pages, server.page(t, query, nil))
		}
		for _, body := range pages {
			_, visible, _ := strings.Cut(body, "<header>")
			if !strings.Contains(visible, name) {
				t.Errorf("got a page without %q:\n%s", name, visible)
			}
		}
	})
}

// With a schema for each tenant, only the search path tells two tables apart.
func TestServeNamesTheSchemaOfItsTable(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct{ searchPath, want string }{
		"table in a later schema": {searchPath: "acme, public", want: "public.idempotency_keys"},
		"table not yet migrated":  {searchPath: "acme", want: "acme.idempotency_keys"},
		"no schema":               {searchPath: "missing", want: "idempotency_keys"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T) {
				dsn := testdb.Of(t).DSN(t)
				testsql.Exec(t, dsn, `CREATE SCHEMA acme;
					DO $$ BEGIN EXECUTE format('ALTER DATABASE %I SET search_path = `+c.searchPath+`', current_database()); END $$`)
				if body := startServe(t, "--dsn", dsn).page(t, "", nil); !strings.Contains(body, ", table "+c.want+"<") {
					t.Errorf("got a page without the table %s:\n%s", c.want, body)
				}
			}, testdb.PostgreSQL)
		})
	}
}

func TestServeNamesTheSchemaOfItsTableOnCitus(t *testing.T) {
	t.Parallel()
	dsn := testdb.Citus(t).DSN(t)
	var schema string
	if err := testsql.Open(t, dsn).Raw("SHOW search_path").Scan(&schema).Error; err != nil {
		t.Fatal(err)
	}
	if body := startServe(t, "--dsn", dsn).page(t, "", nil); !strings.Contains(body, ", table "+schema+".idempotency_keys<") {
		t.Errorf("got a page without the schema %s:\n%s", schema, body)
	}
}
