package mysql

import (
	"database/sql"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// MySQLError has the name and the field by which the driver's errors are recognized.
type MySQLError struct {
	Number  uint16
	Message string
}

func (e *MySQLError) Error() string { return fmt.Sprintf("Error %d (HY000): %s", e.Number, e.Message) }

func TestClusterErrorsAreClassified(t *testing.T) {
	t.Parallel()
	type class struct{ transient, conflict, provesRollback bool }
	conflict := class{transient: true, conflict: true, provesRollback: true}
	readOnly := class{transient: true, provesRollback: true}
	nodeFailure := class{transient: true}
	for err, want := range map[*MySQLError]class{
		{Number: 1213, Message: "Deadlock found when trying to get lock"}:                            conflict,
		{Number: 3101, Message: "Plugin instructed the server to rollback the current transaction."}: conflict,
		{Number: 1180, Message: "Got error 149 - 'Lock deadlock; Retry transaction' during COMMIT"}:  conflict,
		{Number: 1181, Message: "Got error 153 - 'No savepoint with that name' during ROLLBACK"}:     conflict,
		{Number: 1030, Message: "Got error 153 - 'No savepoint with that name' from storage engine"}: conflict,
		{Number: 1290, Message: "The MySQL server is running with the --super-read-only option"}:     readOnly,
		{Number: 1836, Message: "Running in read-only mode"}:                                         readOnly,
		{Number: 1047, Message: "WSREP has not yet prepared node for application use"}:               nodeFailure,
		{Number: 3100, Message: "Error on observer while running replication hook 'before_commit'."}: nodeFailure,
		{Number: 3796, Message: "The option group_replication_consistency cannot be used"}:           nodeFailure,
		{Number: 1180, Message: "Got error 1490 - 'Unknown error' during COMMIT"}:                    {},
		{Number: 1030, Message: "Got error 28 - 'No space left on device' from storage engine"}:      {},
		{Number: 1062, Message: "Duplicate entry 'Got error 149 read-only' for key 'PRIMARY'"}:       {},
		{Number: 1290, Message: "The MySQL server is running with the --secure-file-priv option"}:    {provesRollback: true},
		{Number: 1792, Message: "Cannot execute statement in a READ ONLY transaction."}:              {provesRollback: true},
	} {
		wrapped := fmt.Errorf("wrapped: %w", err)
		got := class{
			transient:      Dialect{}.IsTransient(wrapped),
			conflict:       isConflict(wrapped),
			provesRollback: !errors.Is(commitError(err), store.ErrOutcomeUnknown),
		}
		if got != want {
			t.Errorf("%v: got %+v, want %+v", err, got, want)
		}
	}
}

// storeOn returns a store that has found pool to belong to a cluster.
func storeOn(t *testing.T, pool *sql.DB, cluster store.Cluster) *Store {
	t.Helper()
	s := New(store.Table{Name: store.DefaultTable})
	if _, err := s.checked.EnsureServer(t.Context(), pool, pool, func() (sqlbase.Server, error) { return sqlbase.Server{Cluster: cluster}, nil }); err != nil {
		t.Fatal(err)
	}
	return s
}

func TestOnlyUnsafeSavepointsAreRejected(t *testing.T) {
	t.Parallel()
	for _, cluster := range []store.Cluster{store.NoCluster, store.Galera, store.SinglePrimaryGroup, store.MultiPrimaryGroup} {
		for _, inCallerTx := range []bool{false, true} {
			pool := new(sql.DB)
			setSavepoint := false
			_, err := storeOn(t, pool, cluster).Joined(store.JoinedParams{
				ClaimParams: store.ClaimParams{Pool: pool, InCallerTx: inCallerTx},
				Savepoint: func() (*sql.Tx, error) {
					setSavepoint = true
					return new(sql.Tx), nil
				},
			}).Begin(t.Context(), time.Time{})

			unsafe := inCallerTx && cluster == store.MultiPrimaryGroup
			if errors.Is(err, store.ErrUnsupported) != unsafe || setSavepoint == unsafe {
				t.Errorf("cluster %q, in the caller's transaction %t: got error %v, savepoint %t", cluster, inCallerTx, err, setSavepoint)
			}
		}
	}
}

func TestOnlyStandaloneCallsReadAClusterWithManyWriters(t *testing.T) {
	t.Parallel()
	for cluster, want := range map[store.Cluster]bool{
		store.NoCluster:          false,
		store.SinglePrimaryGroup: false,
		store.Galera:             true,
		store.MultiPrimaryGroup:  true,
	} {
		pool := new(sql.DB)
		s := storeOn(t, pool, cluster)
		params := store.ClaimParams{Pool: pool}
		standalone := s.Standalone(store.StandaloneParams{ClaimParams: params}).(store.ClusterReader)
		joined := s.Joined(store.JoinedParams{ClaimParams: params, Savepoint: pool.Begin}).(store.ClusterReader)
		if standalone.CanReadCluster() != want || joined.CanReadCluster() {
			t.Errorf("cluster %q: got %t standalone and %t joined, want %t and false", cluster, standalone.CanReadCluster(), joined.CanReadCluster(), want)
		}
	}
}
