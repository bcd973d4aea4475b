// Package mysql has what only MySQL and MariaDB have. What the two say differently stands in comments that one of them
// executes: /*!80000 */ is for MySQL 8, and /*M! */ for MariaDB.
package mysql

import (
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/portable"
	"github.com/gorm-idempotency/idempotency/internal/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Dialect is that of MySQL and MariaDB.
type Dialect struct{}

// Begin implements portable.Dialect. READ COMMITTED: higher up a claim would lock the gap beside its key.
func (Dialect) Begin(options sql.TxOptions) ([]string, error) {
	level := "READ COMMITTED"
	if options.Isolation != sql.LevelDefault {
		level = strings.ToUpper(options.Isolation.String())
	}
	return []string{"SET TRANSACTION ISOLATION LEVEL " + level, "START TRANSACTION"}, nil
}

// Claim implements portable.Dialect. It looks for the key first, by a read that fails where it would have to wait. The
// time comes back as the statement's last insert id, since MySQL's INSERT returns nothing else.
func (Dialect) Claim(table string, c portable.Claim) (query string, args []any) {
	args = []any{c.Source}
	for i, id := range c.IDs {
		args = append(args, id, c.Digest(i))
	}
	return "INSERT INTO " + table + ` (source, event_id, payload_digest, claimed_at, expires_at)
SELECT ?, given.id, given.digest, ` + instant("LAST_INSERT_ID(now.micros)") + `, ` + instant("now.micros + ?") + `
FROM (SELECT CAST(? AS BINARY) AS id, CAST(? AS BINARY) AS digest` + strings.Repeat(" UNION ALL SELECT CAST(? AS BINARY), CAST(? AS BINARY)", len(c.IDs)-1) + `) AS given,
  (SELECT TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6)) AS micros) AS now
WHERE NOT EXISTS (SELECT 1 FROM ` + table + ` AS k WHERE k.source = ? AND k.event_id = given.id
  /*!80000 FOR SHARE NOWAIT*//*M! LOCK IN SHARE MODE NOWAIT*/)`, slices.Concat(args[:1], []any{c.Retention.Microseconds()}, args[1:], args[:1])
}

func instant(micros string) string { return "TIMESTAMPADD(MICROSECOND, " + micros + ", '1970-01-01')" }

// ClaimedAt implements portable.Dialect.
func (Dialect) ClaimedAt(_ portable.Claim, result sql.Result) (time.Time, error) {
	micros, err := result.LastInsertId()
	return time.UnixMicro(micros).UTC(), err
}

// Expired implements portable.Dialect.
func (Dialect) Expired(table string) string {
	return "DELETE FROM " + table + " WHERE expires_at <= UTC_TIMESTAMP(6) ORDER BY expires_at LIMIT ?"
}

// Schema implements portable.Dialect.
func (Dialect) Schema(table store.Table) (query string, args []any) {
	return `SELECT CONVERT(CONCAT('its engine is ', t.ENGINE, ': want InnoDB') USING utf8mb4) COLLATE utf8mb4_bin FROM information_schema.TABLES AS t JOIN (SELECT ? AS db, ? AS name) AS it
  ON t.TABLE_SCHEMA = COALESCE(it.db, DATABASE()) AND t.TABLE_NAME = it.name WHERE t.ENGINE <> 'InnoDB'
UNION ALL SELECT CONVERT(CONCAT('its primary key is (', COALESCE(columns, ''), '): want (source varbinary, event_id varbinary)') USING utf8mb4) COLLATE utf8mb4_bin FROM (
  SELECT GROUP_CONCAT(CONCAT(k.COLUMN_NAME, ' ', c.DATA_TYPE) ORDER BY k.SEQ_IN_INDEX SEPARATOR ', ') AS columns
  FROM information_schema.STATISTICS AS k JOIN information_schema.COLUMNS AS c USING (TABLE_SCHEMA, TABLE_NAME, COLUMN_NAME)
  WHERE k.TABLE_SCHEMA = COALESCE(?, DATABASE()) AND k.TABLE_NAME = ? AND k.INDEX_NAME = 'PRIMARY') AS pk
WHERE NOT columns <=> 'source varbinary, event_id varbinary'`, slices.Repeat([]any{sql.NullString{String: table.Schema, Valid: table.Schema != ""}, table.Name}, 2)
}

// errorNumber is how the driver's errors begin.
var errorNumber = regexp.MustCompile(`\bError (\d{4})\b`)

// number is that of the server's error, or 0. The library imports no driver, in whose type it is a field.
func number(err error) int {
	if err == nil {
		return 0
	}
	found := errorNumber.FindStringSubmatch(err.Error())
	if found == nil {
		return 0
	}
	n, _ := strconv.Atoi(found[1])
	return n
}

func is(err error, numbers ...int) bool { return err != nil && slices.Contains(numbers, number(err)) }

const (
	duplicateKey    = 1062
	deadlock        = 1213
	lockWaitTimeout = 1205 // also MariaDB's error of NOWAIT
	lockNotFree     = 3572
)

// Held implements portable.Dialect.
func (Dialect) Held(err error) bool { return is(err, lockWaitTimeout, lockNotFree) }

// Taken implements portable.Dialect. Two claims at the same moment both find nothing, and one of them waits.
func (Dialect) Taken(err error) bool { return is(err, duplicateKey) }

// Undone implements portable.Dialect. Of other errors nobody knows.
func (Dialect) Undone(commit, _ error) bool {
	return is(commit, deadlock, lockWaitTimeout,
		1290, 1792, 1836, // the server or the transaction is read-only
		3101) // Group Replication has refused the transaction
}

// Missing implements portable.Dialect.
func (Dialect) Missing(err error) bool { return is(err, 1054, 1146) } // a column, a table

// Newest implements portable.Dialect. A caller's transaction may have a snapshot from before a key was committed.
func (Dialect) Newest() string {
	return " /*!80000 FOR SHARE SKIP LOCKED*//*M!100600 LOCK IN SHARE MODE SKIP LOCKED*/"
}

// OneWriter implements portable.Dialect.
func (Dialect) OneWriter() bool { return false }

// Reason implements portable.Dialect.
func (Dialect) Reason(err error) string {
	n := number(err)
	if n == 0 {
		return ""
	}
	return cmp.Or(map[int]string{
		1048: "not-null violation", 1451: "foreign-key violation", 1452: "foreign-key violation", duplicateKey: "unique violation",
		3819: "check violation", 4025: "check violation", deadlock: "deadlock", 1146: "undefined table", 1054: "undefined column",
	}[n], "error "+strconv.Itoa(n))
}

// Types implements portable.Dialect. Text would take evt_A for evt_a, or "a " for "a".
func (Dialect) Types() map[string]string {
	return map[string]string{
		"source": "varbinary(255)", "event_id": "varbinary(1024)", "payload_digest": "varbinary(1100)", "response_status": "smallint",
		"response_header": "longblob", "response_raw": "longblob",
		"claimed_at": "datetime(6)", "completed_at": "datetime(6)", "expires_at": "datetime(6)",
	}
}

// Refused implements txpool.Server.
func (Dialect) Refused(err error) bool { return number(err) != 0 }

// Aborted implements txpool.Server.
func (Dialect) Aborted(error) bool { return false }

// Aborts implements txpool.Server.
func (Dialect) Aborts() bool { return false }

// Ended implements txpool.Server. Outside of a transaction a savepoint is gone at once.
func (Dialect) Ended(ctx context.Context, conn gorm.ConnPool, cause error) bool {
	if is(cause, deadlock) {
		return true
	}
	ctx = context.WithoutCancel(ctx)
	_, err := conn.ExecContext(ctx, "SAVEPOINT idempotency_alive")
	if err == nil {
		_, err = conn.ExecContext(ctx, "RELEASE SAVEPOINT idempotency_alive")
	}
	return err != nil
}

// Ends implements txpool.Server.
func (Dialect) Ends(query string) (keyword string, ok bool) {
	if keyword, ok = sqltext.EndsTransaction(query); ok {
		return keyword, ok
	}
	return sqltext.ChangesSchema(query)
}

// Passing implements txpool.Server.
func (Dialect) Passing(err error) bool {
	return is(err, deadlock, lockWaitTimeout, lockNotFree,
		1040, 1203, // too many connections
		1053, 1927) || // the server stops, or has killed the connection
		errors.Is(err, driver.ErrBadConn) || err != nil && strings.Contains(err.Error(), "invalid connection")
}

// Isolation implements txpool.Server.
func (Dialect) Isolation() string {
	return "SELECT REPLACE(/*!80000 @@transaction_isolation*//*M! @@tx_isolation*/, '-', ' ')"
}

// Quote implements txpool.Server.
func (Dialect) Quote(name string) string { return "`" + strings.ReplaceAll(name, "`", "``") + "`" }
