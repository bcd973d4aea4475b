//go:build exhaustive

package docs

import (
	"crypto/rand"
	"errors"
	"regexp"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
)

// Each block runs in a transaction that is rolled back, because roles belong to the whole server. A block with parameters
// is only prepared.
func TestDocsSQLRuns(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	conn, err := pgx.Connect(t.Context(), gormtest.DSN(t))
	requireNoError(t, err)
	defer conn.Close(t.Context())
	for _, block := range codeBlocks(t, "sql") {
		_, err := conn.Exec(t.Context(), `BEGIN; CREATE TABLE payments (event_id text); CREATE TABLE keys_of_backup (LIKE idempotency_keys);
			DO $$ BEGIN CREATE ROLE app_service; EXCEPTION WHEN duplicate_object THEN END $$`)
		requireNoError(t, err)
		if regexp.MustCompile(`\$[1-9]`).MatchString(block.text) {
			_, err = conn.Prepare(t.Context(), "", block.text)
		} else {
			_, err = conn.Exec(t.Context(), block.text)
		}
		if err != nil {
			t.Errorf("%s: %v", block.position, err)
		}
		_, err = conn.Exec(t.Context(), "ROLLBACK")
		requireNoError(t, err)
	}
}

// The privileges that docs/migrations.md grants are sufficient, and each of them is necessary.
func TestDocumentedPrivilegesSuffice(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	dsn := gormtest.DSN(t)
	admin := openDB(t, dsn)
	role := newRole(t, admin)
	mustExec(t, admin, "CREATE TABLE orders (event text NOT NULL)")
	mustExec(t, admin, "GRANT ALL ON orders TO "+role)
	for _, block := range codeBlocks(t, "sql") {
		if block.file == "docs/migrations.md" && strings.HasPrefix(block.text, "GRANT") {
			mustExec(t, admin, strings.ReplaceAll(block.text, "app_service", role))
		}
	}
	db := openDBAs(t, dsn, role)
	useLibrary := func() error {
		event := rand.Text()
		_, firstErr := idempotency.Do(db, "s", event, nil, placeOrder(event))
		_, duplicateErr := idempotency.Do(db, "s", event, nil, placeOrder(event))
		return errors.Join(firstErr, duplicateErr, idempotency.CheckSchema(t.Context(), db), idempotency.Forget(t.Context(), db, "s", event))
	}
	requireNoError(t, useLibrary())
	for _, privilege := range []string{"SELECT", "INSERT", "UPDATE", "DELETE"} {
		mustExec(t, admin, "REVOKE "+privilege+" ON idempotency_keys FROM "+role)
		if useLibrary() == nil {
			t.Errorf("the %s privilege is not needed", privilege)
		}
		mustExec(t, admin, "GRANT "+privilege+" ON idempotency_keys TO "+role)
	}
}

func TestDocumentedStatementsMatchTheCode(t *testing.T) {
	t.Parallel()
	normalize := func(text string) string { return strings.Join(strings.Fields(strings.ReplaceAll(text, `"`, "")), " ") }
	documented := normalize(documents(t)["docs/development/design.md"])
	statements := postgres.Render(store.Table{Name: store.DefaultTable})
	for _, statement := range []string{statements.Claim, statements.Lookup, statements.Complete} {
		if !strings.Contains(documented, normalize(statement)+";") {
			t.Errorf("docs/development/design.md does not have the statement\n%s", statement)
		}
	}
}
