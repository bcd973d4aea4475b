package sqlbase

import (
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Claim are keys of a source.
type Claim struct {
	Source    string
	IDs       []string
	Digests   map[string][]byte // by id
	Retention time.Duration

	Probe bool // a read that locks may ask first whether somebody holds a key
	Alone bool // the transaction has done nothing else, so that nobody waits for it
}

// Claim implements store.Tx.
func (t *transaction) Claim(key store.Key, digest []byte) (store.KeyState, error) {
	for range 2 { // A sweep can delete the row between the INSERT and the SELECT.
		claimedAt, won, err := t.claim(key, digest)
		if err != nil {
			return store.KeyState{}, err
		}
		if won {
			return store.ClaimedAt(claimedAt), nil
		}
		row, err := t.Find(key)
		if err != nil {
			return store.KeyState{}, err
		}
		if row != nil {
			return store.StoredAs(*row), nil
		}
	}
	return store.KeyState{Status: store.Locked}, nil
}

// Peek implements store.Tx.
func (t *transaction) Peek(key store.Key) (store.KeyState, error) {
	t.call.Asks = true
	state, err := t.Claim(key, nil)
	if err != nil || state.Status != store.Claimed {
		return state, err
	}
	row, err := t.Find(key)
	if err != nil {
		return store.KeyState{}, err
	}
	if row != nil {
		return store.StoredAs(*row), nil
	}
	return store.KeyState{Status: store.Free}, nil
}

// ClaimBatch implements store.Tx.
func (t *transaction) ClaimBatch(source string, keys []store.BatchKey) ([]store.KeyState, error) {
	ids := make([]string, len(keys))
	var digests []byte
	for i, key := range keys {
		ids[i] = key.EventID
		digests = append(digests, key.Digest...)
	}
	states := make([]store.KeyState, len(keys))
	set := func(id string, state store.KeyState) {
		if i, found := slices.BinarySearch(ids, id); found {
			states[i] = state
		}
	}
	if err := t.claimBatch(source, ids, digests, func(id string, at time.Time) { set(id, store.ClaimedAt(at)) }); err != nil {
		return nil, err
	}
	var unclaimed []string
	for i, id := range ids {
		if states[i].Status != store.Claimed {
			unclaimed = append(unclaimed, id)
		}
	}
	if len(unclaimed) == 0 {
		return states, nil
	}
	return states, t.findBatch(source, unclaimed, func(id string, row store.Row) { set(id, store.StoredAs(row)) })
}

func (t *transaction) claim(key store.Key, digest []byte) (claimedAt time.Time, won bool, err error) {
	if t.call.Asks {
		if err := t.begin(); err != nil {
			return claimedAt, false, err
		}
	}
	if t.held || t.call.Asks || t.on.OneWriter() && t.tx == nil { // a duplicate need not wait for the writer
		if row, err := t.Find(key); row != nil || err != nil || t.held {
			return claimedAt, false, err
		}
	}
	if t.call.Asks {
		return claimedAt, true, t.begin()
	}
	c := Claim{Source: key.Source, IDs: []string{key.EventID}, Digests: map[string][]byte{key.EventID: digest}, Alone: !t.joined()}
	err = t.try(func() (err error) { claimedAt, err = t.insert(c); return err })
	return claimedAt, !claimedAt.IsZero(), err
}

// insert claims all of the keys, or none: then the time is zero.
func (t *transaction) insert(c Claim) (time.Time, error) {
	if err := t.check(); err != nil {
		return time.Time{}, err
	}
	if err := t.begin(); err != nil {
		return time.Time{}, err
	}
	c.Retention, c.Probe = t.call.Retention, c.Probe || !t.locksGaps()
	at, err := t.on.Claim(t.ctx, t.executor(), t.on.name, c)
	if err != nil && t.on.Meaning(err) != DuplicateKey {
		if !t.joined() {
			t.on.DiscardIfReadOnly(t.call.Conn, t.tx, err)
		}
		return time.Time{}, t.on.explain("claim key", err)
	}
	if !at.IsZero() {
		t.claimed = append(t.claimed, c.IDs...)
	}
	return at, nil
}

// Find implements store.Tx.
func (t *transaction) Find(key store.Key) (*store.Row, error) {
	var found *store.Record
	err := t.try(func() (err error) {
		if err = t.check(); err == nil && !t.held {
			found, err = t.on.lookup(t.ctx, t.executor(), key, t.lookupSuffix())
		}
		return err
	})
	if err != nil || found == nil {
		return nil, err
	}
	row := &store.Row{Digest: found.Digest, ClaimedAt: found.ClaimedAt, Complete: found.CompletedAt != nil, Response: store.Response{Body: found.Body}}
	if found.Status != nil {
		row.Response.Status = int(*found.Status)
	}
	if found.Header != nil && json.Unmarshal(found.Header, &row.Response.Header) != nil { // whose error could quote an answer
		return nil, errors.New("idempotency: look up key: the stored headers are not an object of arrays of strings")
	}
	return row, nil
}

// lookupSuffix chooses a locking read inside a transaction, unless that could lock a gap. After a lost claim it cannot,
// because the row exists.
func (t *transaction) lookupSuffix() string {
	mayLockGap := t.call.Asks && t.locksGaps()
	if t.tx == nil || mayLockGap {
		return t.on.OnlyCommitted(t.on.name)
	}
	return t.on.Newest("NOWAIT")
}

// searchTime bounds the search for the keys of a batch that others hold. The rest counts as held.
const searchTime = 5 * time.Second

// claimBatch leaves out the keys that have a row, and finds held ones by halves.
func (t *transaction) claimBatch(source string, ids []string, digests []byte, won func(id string, claimedAt time.Time)) (err error) {
	c, size := Claim{Source: source, Digests: make(map[string][]byte, len(ids))}, len(digests)/len(ids)
	for i, id := range ids {
		c.Digests[id] = digests[i*size:][:size]
	}
	if err := t.check(); err != nil {
		return err
	}
	began, looks := time.Now(), !t.on.OneWriter() || !t.joined() // see check
	for parts := [][]string{ids}; len(parts) > 0 && (!c.Probe || time.Since(began) < searchTime); looks = true {
		if c.IDs, parts = parts[0], parts[1:]; looks {
			if c.IDs, err = t.withoutRow(source, c.IDs); err != nil {
				return err
			}
		}
		if len(c.IDs) == 0 {
			continue
		}
		switch at, err := t.insert(c); {
		case t.keyLocked(err) && !t.on.TxEnded(t.ctx, t.executor().Conn): // by innodb_rollback_on_timeout
			c.Probe = true // each further half would wait
		case err != nil:
			return err
		case !at.IsZero():
			for _, id := range c.IDs {
				won(id, at)
			}
			continue
		}
		if half := len(c.IDs) / 2; half > 0 {
			parts = append(parts, c.IDs[:half], c.IDs[half:])
		}
	}
	return nil
}

func (t *transaction) withoutRow(source string, ids []string) ([]string, error) {
	stored := map[string]bool{}
	err := t.findAll(source, ids, "", func(id string, _ store.Row) { stored[id] = true })
	return slices.DeleteFunc(slices.Clone(ids), func(id string) bool { return stored[id] }), err
}

func (t *transaction) findBatch(source string, ids []string, found func(id string, row store.Row)) error {
	return t.findAll(source, ids, t.on.Newest("SKIP LOCKED"), found)
}

func (t *transaction) findAll(source string, ids []string, newest string, found func(id string, row store.Row)) error {
	where, args := Where(source, ids)
	return t.on.explain("look up keys", t.executor().Query(t.ctx, func(rows *sql.Rows) error {
		var id string
		var row store.Row
		if err := rows.Scan(&id, &row.Digest, (*Time)(&row.ClaimedAt), &row.Complete); err != nil {
			return err
		}
		found(id, row)
		return nil
	}, "SELECT event_id, payload_digest, CAST(claimed_at AS CHAR), completed_at IS NOT NULL FROM "+t.on.name+ByKey+where+newest, args...))
}

// ByKey stands behind the table's name, and is a comment for SQLite. MySQL would read all of a small table, and wait
// for each key that somebody holds.
const ByKey = " /*! FORCE INDEX (PRIMARY)*/"

// Where is the condition for keys of a source.
func Where(source string, ids []string) (where string, args []any) {
	args = []any{source}
	for _, id := range ids {
		args = append(args, id)
	}
	return " WHERE source = ? AND event_id IN (?" + strings.Repeat(", ?", len(ids)-1) + ")", args
}

// CompleteStatement returns the UPDATE that stores the response for the keys that where selects.
func (d *Database) CompleteStatement(where string) string {
	return "UPDATE " + d.name + ByKey + " SET response_status = ?, response_header = ?, response_raw = ?, completed_at = claimed_at" +
		where + " AND completed_at IS NULL"
}

// complete stores the answer. It insists on every claimed key, also where there is no answer: if an error has ended the
// transaction on the way, the keys are gone, and COMMIT would succeed all the same.
func (t *transaction) complete(source string, answer store.Response) error {
	var status, header, body any
	if answer.Status != 0 {
		status = answer.Status
	}
	if answer.Header != nil {
		header, _ = json.Marshal(answer.Header) // of strings
	}
	if answer.Body != nil {
		body = answer.Body
	}
	where, args := Where(source, t.claimed)
	query := t.on.CompleteStatement(where)
	updated, err := t.executor().Exec(t.ctx, query, append([]any{status, header, body}, args...)...)
	if err == nil && updated != int64(len(t.claimed)) {
		err = fmt.Errorf("the handler, or a trigger, deleted the claimed key or answered it, "+
			"or an error has ended the transaction: %d rows match the claimed keys, want %d", updated, len(t.claimed))
	}
	return t.on.explain("store the answer", err)
}
