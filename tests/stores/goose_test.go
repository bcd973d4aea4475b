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

// project is an application's directory, in which commands from the README run.
type project struct {
	dir    string
	env    []string
	readme string
}

// newProject installs the CLI from the checkout, and goose. Later commands have no module cache and no module proxy.
// tests/system/install covers the other ways to install.
func newProject(t *testing.T) *project {
	t.Helper()
	checkout, err := filepath.Abs("../..")
	requireNoError(t, err)
	readme, err := os.ReadFile(filepath.Join(checkout, "README.md"))
	requireNoError(t, err)
	bin := t.TempDir()
	p := &project{dir: t.TempDir(), readme: string(readme)}
	p.env = append(os.Environ(), "GOWORK=off", "GOBIN="+bin, "PATH="+bin+":"+os.Getenv("PATH"), "CLONE="+checkout)

	requireNoError(t, p.run(t, p.documented(t, "go -C ../idempotency install", "../idempotency", `"$CLONE"`)))
	requireNoError(t, p.run(t, p.documented(t, "go install -tags", "no_mysql,no_sqlite3,", "")))

	p.env = append(p.env, "GOMODCACHE="+t.TempDir(), "GOPROXY=off")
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

// export exports the migrations for a new database, with flags in place of --new. It returns a handle, and a function
// that runs a goose command.
func (p *project) export(t *testing.T, b backend, flags string) (db *gorm.DB, goose func(command string) error) {
	t.Helper()
	dsn := b.dsn(t)
	db = b.connect(t, dsn, idempotency.Config{Wait: time.Minute})
	driver := strings.Replace(db.Name(), "sqlite", "sqlite3", 1)
	dir := "'" + filepath.Join(t.TempDir(), "db", "migrations") + "'"
	requireNoError(t, p.run(t, p.documented(t, "idempotency migrate export", "--new", flags, "db/migrations", dir, "postgres", driver)))
	return db, func(command string) error {
		return p.run(t, p.documented(t, "goose -dir", "db/migrations", dir, "postgres", driver, "$DATABASE_URL", dsn, " up", " "+command))
	}
}

// The README's commands and the real goose CLI produce a complete schema.
func TestReadmeMainPath(t *testing.T) {
	p := newProject(t)
	forEachBackend(t, allDatabases, func(t *testing.T, b backend) {
		for name, flags := range map[string]string{"one file": "--new", "one file with the inbox": "--new --inbox", "full history": ""} {
			t.Run(name, func(t *testing.T) {
				db, goose := p.export(t, b, flags)
				requireNoError(t, goose("up"))
				requireNoError(t, goose("reset"))
				assertError(t, do(db, "e", createOrder("e")), idempotency.ErrSchema, "goose up")
				requireNoError(t, goose("up"))
				requireWarnings(t, db, 0)
				deliverFiveEventsConcurrently(t, idempotency.Wrap(db))
			})
		}

		t.Run("large table", func(t *testing.T) {
			db, goose := p.export(t, b, "")
			requireNoError(t, goose("up-by-one"))
			const keys = 5000 // With these IDs, more than the 8 MB that a transactional migration indexes.
			rows := make([]map[string]any, keys)
			now := time.Now().UTC().Format(time.DateTime)
			for i := range rows {
				id := fmt.Sprintf("%01000d", i)
				rows[i] = map[string]any{"source": "shop", "event_id": id, "payload_digest": []byte("d"), "claimed_at": now, "completed_at": now}
			}
			// On PostgreSQL, the library rejects deliveries until the next migration.
			requireNoError(t, db.Table("idempotency_keys").CreateInBatches(rows, 500).Error)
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
				for _, flags := range []string{"--new", ""} {
					dir := t.TempDir()
					requireNoError(t, p.run(t, fmt.Sprintf("idempotency migrate export '%s' --dialect %s %s", dir, dialect, flags)))
					assertError(t, p.run(t, fmt.Sprintf("goose -dir '%s' %s '%s' up", dir, driver, dsn)), nil, "export again with its dialect")
				}
			}
		})

		t.Run("name conflict", func(t *testing.T) {
			for flags, want := range map[string]string{"--new": "already exists", "": "choose another name with migrations.WithTable"} {
				db, goose := p.export(t, b, flags)
				createOwnTable(t, db)
				assertError(t, goose("up"), nil, want)
				requireNoError(t, goose("reset"))
				requireOwnTable(t, db)
			}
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
