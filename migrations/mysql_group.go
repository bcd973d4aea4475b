package migrations

import (
	"context"
	"database/sql"
	"fmt"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/mocked"
	"github.com/gorm-idempotency/idempotency/internal/store/mysql"
)

// If two members of a multi-primary group run the same ALTER TABLE, each fails to apply the other's, and all members leave
// the group. No lock spans the members, but only one of two concurrent updates of a row commits. A run therefore takes a
// lease first, by moving the time of version 0 into the future. Nothing else uses that time.

const (
	// leaseMinutes has to cover an ALTER TABLE, which the server continues even if its client is gone.
	leaseMinutes = 15

	// leaseWait is how long a run waits for another one. applyWithTimeout waits about as long for a transaction.
	leaseWait = 15 * time.Second

	leaseReleaseTimeout = time.Second
)

// leaseGroup returns when no other member can be applying m. It does not wait on any other kind of server.
func (b mysqlBackend) leaseGroup(ctx context.Context, conn *sql.Conn, m migration) (release func(), err error) {
	noLease := func() {}
	if mocked.Is(conn) {
		return noLease, nil
	}
	cluster, err := mysql.ClusterOf(ctx, conn)
	if err != nil || cluster != store.MultiPrimaryGroup {
		return noLease, err
	}

	for deadline := time.Now().Add(leaseWait); time.Now().Before(deadline); {
		var isApplied bool
		if err := conn.QueryRowContext(ctx, "SELECT "+b.resultCondition(m.version)).Scan(&isApplied); err != nil || isApplied {
			return noLease, err
		}
		taken, err := b.takeLease(ctx, conn)
		switch {
		case taken:
			return func() { b.releaseLease(ctx, conn) }, nil
		case b.isPermissionDenied(err): // A role without UPDATE must still be able to migrate.
			return noLease, nil
		case err != nil && !isMySQLConflict(err):
			return nil, err
		}
		select {
		case <-time.After(longestConflictPause):
		case <-ctx.Done():
			return nil, b.leasedError()
		}
	}
	return nil, b.leasedError()
}

// takeLease calculates in UTC, because a local time may be skipped or repeated. The LIMIT satisfies sql_safe_updates.
func (b mysqlBackend) takeLease(ctx context.Context, conn *sql.Conn) (taken bool, err error) {
	const update = "UPDATE /*+ SET_VAR(time_zone = '+00:00') */ %s SET tstamp = NOW() + INTERVAL %d MINUTE" +
		" WHERE version_id = 0 AND tstamp <= NOW() LIMIT 1"
	result, err := conn.ExecContext(ctx, fmt.Sprintf(update, b.quoteTable(b.versionTable), leaseMinutes))
	if err != nil {
		return false, err
	}
	changed, err := result.RowsAffected()
	return changed > 0, err
}

// releaseLease must use the migration's connection. If that broke during an ALTER TABLE, which may still be running, the
// lease is left to expire.
func (b mysqlBackend) releaseLease(ctx context.Context, conn *sql.Conn) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), leaseReleaseTimeout)
	defer cancel()
	_, _ = conn.ExecContext(ctx, b.releaseLeaseSQL())
}

func (b mysqlBackend) releaseLeaseSQL() string {
	return "UPDATE " + b.quoteTable(b.versionTable) + " SET tstamp = NOW() WHERE version_id = 0 LIMIT 1"
}

func (b mysqlBackend) leasedError() error {
	return fmt.Errorf("another run is migrating the replication group, or was interrupted less than %d minutes ago; "+
		"if no member is running ALTER TABLE, end its lease with: %s", leaseMinutes, b.releaseLeaseSQL())
}
