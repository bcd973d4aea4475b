package stores_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// project is an application's module, in which commands from the README run.
type project struct {
	dir    string
	env    []string
	readme string
}

// newVendoredProject installs the library, its CLI and goose. Later commands have no module cache and no module proxy.
func newVendoredProject(t *testing.T) *project {
	t.Helper()
	checkout, err := filepath.Abs("../..")
	requireNoError(t, err)
	readme, err := os.ReadFile(filepath.Join(checkout, "README.md"))
	requireNoError(t, err)
	bin := t.TempDir()
	p := &project{dir: t.TempDir(), readme: string(readme)}
	p.env = append(os.Environ(), "GOWORK=off", "GOBIN="+bin, "PATH="+bin+":"+os.Getenv("PATH"), "CLONE="+checkout)
	// Without -trimpath, the build cache would miss for each new directory of vendored packages.
	p.env = append(p.env, "GOFLAGS=-trimpath "+os.Getenv("GOFLAGS"))

	const withoutOtherDrivers = "-tags no_clickhouse,no_libsql,no_mssql,no_vertica,no_ydb"
	requireNoError(t, p.run(t, "go mod init shop"))
	p.env = append(p.env, p.documented(t, "MODULE="))
	requireNoError(t, p.run(t, p.documented(t, "go mod edit", "../idempotency", `"$CLONE"`)))
	requireNoError(t, p.run(t, p.documented(t, "go mod tidy")))
	requireNoError(t, p.run(t, p.documented(t, "go install", "install", "install "+withoutOtherDrivers)))
	requireNoError(t, p.run(t, "go mod vendor"))

	p.env = append(p.env, "GOMODCACHE="+t.TempDir(), "GOPROXY=off")
	requireNoError(t, p.run(t, "go tool idempotency --version")) // Builds it once for all subtests.
	return p
}

// documented returns the first README line with a prefix, after replacing pairs of old and new text.
func (p *project) documented(t *testing.T, prefix string, replacements ...string) string {
	t.Helper()
	line := regexp.MustCompile("(?m)^" + regexp.QuoteMeta(prefix) + ".*").FindString(p.readme)
	if line == "" {
		t.Fatalf("the README has no command that starts with %q", prefix)
	}
	return strings.NewReplacer(replacements...).Replace(line)
}

func (p *project) run(t *testing.T, line string) error {
	command := exec.CommandContext(t.Context(), "sh", "-c", line)
	command.Dir = p.dir
	command.Env = p.env
	if output, err := command.CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w\n%s", line, err, output)
	}
	return nil
}

// export exports the migrations for a new database. It returns a handle, and a function that runs a goose command.
func (p *project) export(t *testing.T, b backend) (db *gorm.DB, goose func(command string) error) {
	t.Helper()
	dsn := b.dsn(t)
	db = b.connect(t, dsn, idempotency.Config{Wait: time.Minute})
	driver := strings.Replace(db.Name(), "sqlite", "sqlite3", 1)
	dir := "'" + filepath.Join(t.TempDir(), "db", "migrations") + "'"
	requireNoError(t, p.run(t, p.documented(t, "go tool idempotency migrate export", "db/migrations", dir, "postgres", driver)))
	return db, func(command string) error {
		return p.run(t, p.documented(t, "goose -dir", "db/migrations", dir, "postgres", driver, "$DATABASE_URL", dsn, " up", " "+command))
	}
}

// The README's commands and the real goose CLI produce a complete schema.
func TestReadmeMainPath(t *testing.T) {
	p := newVendoredProject(t)
	forEachBackend(t, allDatabases, func(t *testing.T, b backend) {
		t.Run("new database", func(t *testing.T) {
			db, goose := p.export(t, b)
			requireNoError(t, goose("up"))
			requireNoError(t, goose("reset"))
			assertError(t, do(db, "e", createOrder("e")), idempotency.ErrSchema, "goose up")
			requireNoError(t, goose("up"))
			requireWarnings(t, db, 0)
			deliverFiveEventsConcurrently(t, idempotency.Wrap(db))
		})

		t.Run("large table", func(t *testing.T) {
			db, goose := p.export(t, b)
			requireNoError(t, goose("up-by-one"))
			const keys = 5000 // With these IDs, more than the 8 MB that a transactional migration indexes.
			batch := make([]idempotency.Event, keys)
			for i := range batch {
				batch[i].ID = fmt.Sprintf("%01000d", i)
			}
			_, err := idempotency.DoBatch(db, "shop", batch, func(*gorm.DB, []idempotency.Event) error { return nil })
			requireNoError(t, err)
			requireNoError(t, db.Exec("UPDATE idempotency_keys SET response_status = 200, response_raw = ?", make([]byte, 800)).Error)
			requireNoError(t, goose("up"))
			requireWarnings(t, db, 0)
			requireNoError(t, db.AutoMigrate(&Order{}))
			assertCounts(t, db, keys, 0)
		})

		t.Run("wrong dialect", func(t *testing.T) {
			dsn := b.dsn(t)
			driver := b.dialector(dsn).Name()
			for _, dialect := range []string{"postgres", "mysql", "sqlite"} {
				if dialect == driver {
					continue
				}
				dir := t.TempDir()
				_, err := migrations.Export(dir, migrations.WithDialect(dialect))
				requireNoError(t, err)
				assertError(t, p.run(t, fmt.Sprintf("goose -dir '%s' %s '%s' up", dir, driver, dsn)), nil, "export again with its dialect")
			}
		})

		t.Run("name conflict", func(t *testing.T) {
			db, goose := p.export(t, b)
			createOwnTable(t, db)
			assertError(t, goose("up"), nil, "choose another name with migrations.WithTable")
			requireNoError(t, goose("reset"))
			requireOwnTable(t, db)
		})
	})
}

func deliverFiveEventsConcurrently(t *testing.T, db *idempotency.DB) {
	t.Helper()
	requireNoError(t, db.AutoMigrate(&Order{}))
	pool, err := db.DB.DB()
	requireNoError(t, err)
	pool.SetMaxOpenConns(10) // Other tests share the server.

	var replays atomic.Int32
	var group sync.WaitGroup
	for call := range 100 {
		group.Go(func() {
			id := fmt.Sprint("evt_", call%5)
			result, err := db.Idempotent("shop", id, nil, createOrder(id))
			if err != nil {
				t.Error(err)
			} else if result.Replayed {
				replays.Add(1)
			}
		})
	}
	group.Wait()
	assertCounts(t, db.DB, 5, 5)
	if replays.Load() != 95 {
		t.Errorf("%d replays, want 95", replays.Load())
	}
}

func requireWarnings(t *testing.T, db *gorm.DB, want int) []string {
	t.Helper()
	pool, err := db.DB()
	requireNoError(t, err)
	warnings, err := migrations.Warnings(t.Context(), pool)
	if err != nil || len(warnings) != want {
		t.Fatalf("got the warnings %q, %v; want %d", warnings, err, want)
	}
	return warnings
}
