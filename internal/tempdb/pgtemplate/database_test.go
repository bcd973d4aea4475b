package pgtemplate

import (
	"fmt"
	"io"
	"net"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"

	"github.com/gorm-idempotency/idempotency/internal/tempdb/dbname"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// newShop creates an empty database that stands for the developer's own, and returns a connection to it.
func newShop(t *testing.T) *pgx.Conn {
	t.Helper()
	testpg.Require(t)
	server, err := Open(testpg.ServerDSN(), 0)
	if err != nil {
		t.Fatal(err)
	}
	name := dbname.New()
	if err := server.exec("CREATE DATABASE " + name); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = server.Drop(name) })
	return mustConnect(t, server.DSN(name))
}

func mustConnect(t *testing.T, dsn string) *pgx.Conn {
	t.Helper()
	conn, err := pgx.Connect(t.Context(), dsn)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close(t.Context()) })
	return conn
}

func keywordDSN(config *pgx.ConnConfig) string {
	return fmt.Sprintf("host='%s' port=%d user='%s' password='%s' dbname=%s", config.Host, config.Port, config.User, config.Password, config.Database)
}

func TestCopyIsOpenedWhateverTheFormOfTheDSN(t *testing.T) {
	t.Parallel()
	shop := newShop(t).Config()
	query := fmt.Sprintf("?host=%s&port=%d&user=%s&password=%s", shop.Host, shop.Port, shop.User, shop.Password)
	for name, serverDSN := range map[string]string{
		"an empty last value":            keywordDSN(shop) + " application_name=",
		"an empty last value and spaces": keywordDSN(shop) + " application_name = \n",
		"a last value that ends in =":    keywordDSN(shop) + " application_name=YQ==",
		"a database in the query":        "postgres:///" + query + "&database=" + shop.Database,
		"a URL that net/url rejects":     "postgres://some^one@/" + shop.Database + query,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			template, err := Open(serverDSN, 0)
			if err != nil {
				t.Fatal(err)
			}
			created, err := template.Copy()
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { _ = template.Drop(created) })
			var opened string
			err = mustConnect(t, template.DSN(created)).QueryRow(t.Context(), "SELECT current_database()").Scan(&opened)
			if err != nil || opened != created {
				t.Errorf("opened %s (error %v), want %s", opened, err, created)
			}
		})
	}
}

func TestDSNThatKeepsItsDatabaseIsRejected(t *testing.T) {
	t.Parallel()
	_, err := Open(keywordDSN(newShop(t).Config())+` application_name=hush\`, 0)
	if text := fmt.Sprint(err); !strings.Contains(text, "backslash") || strings.Contains(text, "hush") {
		t.Errorf("got error %v, want advice without the DSN's values", err)
	}
}

func TestPoolerWithOneDatabaseIsRejected(t *testing.T) {
	t.Parallel()
	for name, options := range map[string][]migrations.Option{
		"the template exists":  nil,
		"the template is made": {migrations.WithTable("pooled_keys")},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			shop := newShop(t)
			template, err := Open(startPooler(t, shop.Config()), 0, options...)
			if err == nil {
				_, _ = template.Copy() // A failed check must be repeated for the next test.
				_, err = template.Copy()
			}
			if !strings.Contains(fmt.Sprint(err), "connect directly") {
				t.Errorf("got error %v, want advice to connect directly", err)
			}
			var tables int
			err = shop.QueryRow(t.Context(), "SELECT count(*) FROM pg_tables WHERE schemaname = 'public'").Scan(&tables)
			if err != nil || tables != 0 {
				t.Errorf("the developer's database has %d tables (error %v), want none", tables, err)
			}
		})
	}
}

// startPooler returns the DSN of a proxy that connects every client to the target's database.
func startPooler(t *testing.T, target *pgx.ConnConfig) string {
	t.Helper()
	listener, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = listener.Close() })
	go func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			go forward(client, target)
		}
	}()
	return fmt.Sprintf("%s host=127.0.0.1 port=%d sslmode=disable", keywordDSN(target), listener.Addr().(*net.TCPAddr).Port)
}

func forward(client net.Conn, target *pgx.ConnConfig) {
	defer client.Close()
	message, _ := pgproto3.NewBackend(client, client).ReceiveStartupMessage()
	startup, isStartup := message.(*pgproto3.StartupMessage)
	if !isStartup {
		return
	}
	network, address := pgconn.NetworkAddress(target.Host, target.Port)
	server, err := net.Dial(network, address)
	if err != nil {
		return
	}
	defer server.Close()
	startup.Parameters["database"] = target.Database
	encoded, _ := startup.Encode(nil)
	_, _ = server.Write(encoded)
	go func() { _, _ = io.Copy(server, client) }()
	_, _ = io.Copy(client, server)
}
