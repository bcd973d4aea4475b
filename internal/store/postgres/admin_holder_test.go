package postgres_test

import (
	"fmt"
	"strings"
	"testing"

	gormpostgres "gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
)

// The lock of a key identifies its holder and no other transaction, whatever the sign of the lock number.
func TestHolder(t *testing.T) {
	t.Parallel()
	pool, _ := newDatabase(t, "ENCODING 'UTF8'")
	exec(t, pool, "CREATE TABLE keys ()", "CREATE TABLE others ()")
	tx, err := pool.BeginTx(t.Context(), nil)
	requireNoError(t, err)
	defer func() { _ = tx.Rollback() }()
	keys := newAdmin(t, pool, "keys")
	others := newAdmin(t, pool, "others")
	for n := range 12 {
		id := fmt.Sprint(`größe "🎉" `, n)
		for _, held := range []bool{false, true} {
			if held {
				_, err := tx.ExecContext(t.Context(), "SELECT pg_advisory_xact_lock(hashtextextended($1, hashtextextended('s', 'keys'::regclass::oid::bigint)))", id)
				requireNoError(t, err)
			}
			key := store.Key{Source: "s", EventID: id}
			holder, err := keys.Holder(t.Context(), key)
			requireNoError(t, err)
			if (holder != nil) != held {
				t.Fatalf("%s: got holder %+v, want one: %t", id, holder, held)
			}
			if held {
				checkIdleHolder(t, holder)
			}
			if holder, err := others.Holder(t.Context(), key); err != nil || holder != nil {
				t.Errorf("%s in another table: got %+v, %v, want no holder", id, holder, err)
			}
		}
	}
}

func checkIdleHolder(t *testing.T, holder *store.Holder) {
	t.Helper()
	backend := holder.Backend
	if backend.PID == 0 || backend.State != "idle in transaction" || backend.TxStart.IsZero() {
		t.Errorf("got backend %+v, want one that is idle in a transaction", backend)
	}
	if !strings.HasPrefix(holder.Description, "backend ") || !strings.Contains(holder.Description, ", idle in transaction, started 20") {
		t.Errorf("got description %q, want the backend, its state and the start of its transaction", holder.Description)
	}
}

// newAdmin returns the Admin of a table, which runs its queries on conn.
func newAdmin(t *testing.T, conn gorm.ConnPool, table string) store.Admin {
	t.Helper()
	db, err := gorm.Open(gormpostgres.New(gormpostgres.Config{Conn: conn}))
	requireNoError(t, err)
	return postgres.New(store.Table{Name: table}).Admin(db)
}
