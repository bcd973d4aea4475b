package portable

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
	Joined    bool

	// Probe: a read that locks may ask first whether somebody holds a key. Above READ COMMITTED such a read keeps all
	// claims of the neighbouring keys waiting.
	Probe bool
}

// Claim implements store.Tx.
func (t *transaction) Claim(key store.Key, digest []byte) (claimedAt time.Time, won bool, err error) {
	if t.call.Asks {
		if err := t.begin(); err != nil {
			return claimedAt, false, t.judge(err)
		}
	}
	if t.held || t.call.Asks || t.on.OneWriter() && t.tx == nil { // a duplicate need not wait for the writer
		if row, err := t.Find(key); row != nil || err != nil || t.held {
			return claimedAt, false, err
		}
	}
	if t.call.Asks {
		return claimedAt, true, nil
	}
	claimedAt, err = t.insert(Claim{Source: key.Source, IDs: []string{key.EventID}, Digests: map[string][]byte{key.EventID: digest}})
	return claimedAt, err == nil && !claimedAt.IsZero(), t.judge(err)
}

// judge says what an error of a claim or a look-up means for the protocol. A single writer that outlasts the wait is a
// failure: it may hold another key, so that nobody works on this event.
func (t *transaction) judge(err error) error {
	if t.on.Meaning(err) == Held {
		if t.held = !t.on.OneWriter() || time.Now().Before(t.call.Until); t.held {
			return nil
		}
	} else if !t.joined() && t.on.Passing(err) {
		return store.StartOver(err)
	}
	return err
}

// insert claims all of the keys, or none: then the time is zero.
func (t *transaction) insert(c Claim) (at time.Time, err error) {
	if !t.on.OneWriter() { // there the check comes last: a transaction that has read cannot wait for its turn to write
		if err := t.check(); err != nil {
			return at, err
		}
	}
	if err := t.begin(); err != nil {
		return at, err
	}
	c.Retention, c.Joined = t.call.Retention, t.joined()
	c.Probe = c.Probe || !c.Joined && t.call.Level() <= sql.LevelReadCommitted
	if at, err = t.on.Claim(t.ctx, t.executor(), t.on.name, c); err != nil && t.on.Meaning(err) != Taken {
		return at, t.on.explain("claim key", err)
	}
	if !at.IsZero() {
		t.claimed = append(t.claimed, c.IDs...)
	}
	return at, t.check()
}

// Find implements store.Tx.
func (t *transaction) Find(key store.Key) (*store.Row, error) {
	if err := t.check(); err != nil || t.held {
		return nil, t.judge(err)
	}
	var newest string
	if t.tx != nil {
		newest = t.on.Newest("NOWAIT")
	}
	found, err := t.on.lookup(t.ctx, t.executor(), key, newest)
	if err != nil || found == nil {
		return nil, t.judge(err)
	}
	row := &store.Row{Digest: found.Digest, ClaimedAt: found.ClaimedAt, Complete: found.CompletedAt != nil, Answer: store.Answer{Body: found.Body}}
	if found.Status != nil {
		row.Answer.Status = int(*found.Status)
	}
	if found.Header != nil && json.Unmarshal(found.Header, &row.Answer.Header) != nil { // whose error could quote an answer
		return nil, errors.New("idempotency: look up key: the stored headers are not an object of arrays of strings")
	}
	return row, nil
}

// ClaimBatch implements store.Tx.
func (t *transaction) ClaimBatch(source string, ids []string, digests []byte, won func(id string, claimedAt time.Time)) error {
	c, size := Claim{Source: source, Digests: make(map[string][]byte, len(ids))}, len(digests)/len(ids)
	for i, id := range ids {
		c.Digests[id] = digests[i*size:][:size]
	}
	for parts := [][]string{slices.Clone(ids)}; len(parts) > 0; {
		c.IDs, parts = parts[0], parts[1:]
		at, err := t.insert(c)
		switch held := t.on.Meaning(err) == Held && !t.on.OneWriter(); {
		case held && !t.on.Ended(t.ctx, t.executor().Conn): // as it does with innodb_rollback_on_timeout
			c.Probe = true
		case err != nil:
			return err
		case !at.IsZero():
			for _, id := range c.IDs {
				won(id, at)
			}
			continue
		}
		rest, err := t.divide(source, c.IDs)
		if err != nil {
			return err
		}
		parts = append(rest, parts...)
	}
	return nil
}

// divide says what to claim where not all ids were free: those that have no row. If none has one, somebody holds a key,
// which is found by halves.
func (t *transaction) divide(source string, ids []string) ([][]string, error) {
	all, stored := len(ids), map[string]bool{}
	if all == 1 {
		return nil, nil
	}
	err := t.findAll(source, ids, "", func(id string, _ store.Row) { stored[id] = true })
	switch ids = slices.DeleteFunc(ids, func(id string) bool { return stored[id] }); len(ids) {
	case 0:
		return nil, err
	case all:
		return [][]string{ids[:all/2], ids[all/2:]}, err
	}
	return [][]string{ids}, err
}

// FindBatch implements store.Tx.
func (t *transaction) FindBatch(source string, ids []string, found func(id string, row store.Row)) error {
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

// complete stores the answer. It insists on every claimed key, also where there is no answer: if an error has ended the
// transaction on the way, the keys are gone, and COMMIT would succeed all the same.
func (t *transaction) complete(source string, answer store.Answer) error {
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
	query := "UPDATE " + t.on.name + ByKey + " SET response_status = ?, response_header = ?, response_raw = ?, completed_at = claimed_at" +
		where + " AND completed_at IS NULL"
	updated, err := t.executor().Exec(t.ctx, query, append([]any{status, header, body}, args...)...)
	if err == nil && updated != int64(len(t.claimed)) {
		err = fmt.Errorf("the handler, or a trigger, deleted the claimed key or answered it, "+
			"or an error has ended the transaction: %d rows match the claimed keys, want %d", updated, len(t.claimed))
	}
	return t.on.explain("store the answer", err)
}
