package postgres_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
)

// The holder of a key is found by the key's lock, whatever the sign of its number, and no other transaction is.
func TestHolderOf(t *testing.T) {
	t.Parallel()
	pool, _ := newDatabase(t, "ENCODING 'UTF8'")
	exec(t, pool, "CREATE TABLE keys ()", "CREATE TABLE others ()")
	tx, err := pool.BeginTx(t.Context(), nil)
	ok(t, err)
	defer func() { _ = tx.Rollback() }()
	for n := range 12 {
		id := fmt.Sprint("evt_", n)
		for _, held := range []bool{false, true} {
			if held {
				_, err := tx.ExecContext(t.Context(), "SELECT pg_advisory_xact_lock(hashtextextended($1, hashtextextended('s', 'keys'::regclass::oid::bigint)))", id)
				ok(t, err)
			}
			holder, _, err := postgres.HolderOf(t.Context(), pool, store.Table{Name: "keys"}, "s", id)
			if err != nil || strings.HasPrefix(holder, "backend ") != held || strings.Contains(holder, ", idle in transaction, begun 20") != held {
				t.Errorf("%s, held %t: got %q, %v", id, held, holder, err)
			}
			if holder, _, err := postgres.HolderOf(t.Context(), pool, store.Table{Name: "others"}, "s", id); err != nil || holder != "" {
				t.Errorf("%s of another table: got %q, %v", id, holder, err)
			}
		}
	}
}
