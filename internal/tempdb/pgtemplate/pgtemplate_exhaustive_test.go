//go:build exhaustive

package pgtemplate

import (
	"database/sql"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/tempdb/dbname"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
)

// Processes that start concurrently agree on one template, and drop only the role's own stale, unused test databases.
func TestConcurrentServerSetup(t *testing.T) {
	t.Parallel()
	local := testpg.Start(t, nil)
	db := connect(t, local.DSN("postgres"))
	if _, err := db.Exec("CREATE ROLE other_role"); err != nil {
		t.Fatal(err)
	}
	old := fmt.Sprintf("gormtest_%d_", time.Now().Add(-25*time.Hour).Unix())
	random := strings.Repeat("a", 25)
	kept := []string{dbname.New(), old + "mine", "my_" + old + random + "a", old + random + "b", old + random + "c"}
	for _, name := range append(kept, old+random+"d") {
		if _, err := db.Exec("CREATE DATABASE " + name); err != nil {
			t.Fatal(err)
		}
	}
	queryText(t, connect(t, local.DSN(kept[3])), "SELECT 1") // The pool keeps the connection open.
	if _, err := db.Exec("ALTER DATABASE " + kept[4] + " OWNER TO other_role"); err != nil {
		t.Fatal(err)
	}
	var group sync.WaitGroup
	for range 4 {
		group.Go(func() {
			s, err := Open(local.DSN("postgres"), 0)
			if err != nil {
				t.Error(err)
				return
			}
			if n := queryText(t, connect(t, local.DSN("postgres")), "SELECT count(*) FROM pg_database WHERE datname = $1", s.name); n != "1" {
				t.Errorf("there is no template %s", s.name)
			}
		})
	}
	group.Wait()
	if got := queryText(t, db, "SELECT count(*) FROM pg_database WHERE datname LIKE '%gormtest%'"); got != fmt.Sprint(len(kept)+1) {
		t.Errorf("got %s databases, want one template and %d", got, len(kept))
	}
	for _, name := range kept {
		if queryText(t, db, "SELECT count(*) FROM pg_database WHERE datname = $1", name) != "1" {
			t.Errorf("%s was dropped", name)
		}
	}
}

func connect(t *testing.T, dsn string) *sql.DB {
	t.Helper()
	db, err := sql.Open("pgx", dsn)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = db.Close() })
	return db
}

func queryText(t *testing.T, db *sql.DB, statement string, args ...any) (text string) {
	t.Helper()
	if err := db.QueryRowContext(t.Context(), "SELECT coalesce(("+statement+")::text, '')", args...).Scan(&text); err != nil {
		t.Fatalf("%s: %v", statement, err)
	}
	return text
}
