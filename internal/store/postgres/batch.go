package postgres

import (
	"database/sql"
	"strconv"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// ClaimBatch implements store.Tx.
func (k *Keys) ClaimBatch(source string, ids []string, digests []byte, won func(id string, claimedAt time.Time)) error {
	var numbers []byte // none where the transaction has taken its share of the server's locks
	locks := !k.unlocked && time.Now().Unix() > k.Locks.scarce.Load()
	for _, id := range ids {
		if locks {
			numbers = append(strconv.AppendInt(numbers, LockNumber(source, id), 10), ' ')
		}
	}
	k.batch = len(ids)
	statements, sourceText, idsText := k.Table.For(source, strings.Join(ids, "\n"))
	err := k.queryClaim("claim keys", func(rows *sql.Rows) error {
		var claimedAt Time
		var id Bytes
		if err := rows.Scan(&claimedAt, &id); err != nil {
			return err
		}
		won(string(id), time.Time(claimedAt))
		return nil
	}, k.claimStatements(statements).ClaimBatch, sourceText, idsText, digests, k.Retention.Microseconds(), len(digests)/len(ids), strings.TrimSuffix(string(numbers), " "))
	if locks && SQLState(err) == "53200" { // out_of_memory
		k.Locks.scarce.Store(time.Now().Add(time.Minute).Unix())
		k.Logger.Warn(k.ctx, "idempotency: the server has no locks left, so batches claim without for a minute: raise max_locks_per_transaction")
		return store.RetryTx(err)
	}
	return err
}

// FindBatch implements store.Tx.
func (k *Keys) FindBatch(source string, ids []string, found func(id string, row store.Row)) error {
	statements, sourceText, idsText := k.Table.For(source, strings.Join(ids, "\n"))
	return k.Query(k.ctx, "look up keys", func(rows *sql.Rows) error {
		var id Bytes
		var row store.Row
		if err := rows.Scan(&id, (*Bytes)(&row.Digest), (*Time)(&row.ClaimedAt), &row.Complete); err != nil {
			return err
		}
		found(string(id), row)
		return nil
	}, statements.LookupBatch, sourceText, idsText)
}

// ClaimBatch implements store.Tx. Only a standalone call can restart its transaction.
func (t *Standalone) ClaimBatch(source string, ids []string, digests []byte, won func(id string, claimedAt time.Time)) error {
	return startOver(t.Keys.ClaimBatch(source, ids, digests, won))
}

// FindBatch implements store.Tx.
func (t *Standalone) FindBatch(source string, ids []string, found func(id string, row store.Row)) error {
	return startOver(t.Keys.FindBatch(source, ids, found))
}

// MissingObject reports whether a statement needs a table or column that does not exist or is not accessible.
func (s Dialect) MissingObject(err error) bool {
	return s.IsTableInaccessible(err) || SQLState(err) == "42703" // undefined_column
}
