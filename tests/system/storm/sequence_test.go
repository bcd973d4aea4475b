package main

import (
	"errors"
	"maps"
	"slices"
	"testing"

	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"
	"pgregory.net/rapid"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
)

// modelState is the expected state: the body that claimed each key, and the rows that handlers have written.
type modelState struct {
	keys map[string]string
	rows map[int]bool
}

func (p modelState) copy() modelState {
	return modelState{keys: maps.Clone(p.keys), rows: maps.Clone(p.rows)}
}

// caller delivers events, sometimes inside its own transaction.
type caller struct {
	// tx is nil outside a transaction.
	tx *gorm.DB
	// pending holds the uncommitted changes.
	pending modelState
	// held lists the keys whose handlers are running.
	held []string
}

// sequence is the state of one generated test case.
type sequence struct {
	*rapid.T

	db        *gorm.DB
	committed modelState
	callers   [2]caller
	rows      int
}

var errHandler = errors.New("the handler failed")

func (s *sequence) key() string { return rapid.SampledFrom([]string{"a", "b", "c"}).Draw(s.T, "key") }

// deliver calls Do, and compares the result with the model.
func (s *sequence) deliver(c *caller, db *gorm.DB) error {
	key := s.key()
	body := rapid.SampledFrom([]string{"1", "2"}).Draw(s.T, "body")
	_, inFlight := s.callers[0].pending.keys[key]
	if c == &s.callers[0] {
		_, inFlight = s.callers[1].pending.keys[key]
	}
	first, known := c.pending.keys[key]
	if !known {
		first, known = s.committed.keys[key]
	}
	var want error
	switch {
	case slices.Contains(c.held, key):
		want = idempotency.ErrReentrant
	case known && first != body:
		want = idempotency.ErrDigestMismatch
	case !known && inFlight:
		want = idempotency.ErrInFlight
	}
	wantRun := want == nil && !known

	before := c.pending.copy()
	ran := false
	result, err := idempotency.Do(db, "s", key, []byte(body), func(tx *gorm.DB) error {
		ran = true
		c.pending.keys[key] = body
		c.held = append(c.held, key)
		defer func() { c.held = c.held[:len(c.held)-1] }()
		want = s.steps(c, tx, inHandler)
		if want != nil {
			return want
		}
		return idempotency.Respond(tx, 201, body)
	}, idempotency.WithWait(0))
	if err != nil {
		c.pending = before
	}
	wrongResult := err == nil && (result.Replayed == ran || string(result.Body) != `"`+body+`"`)
	if ran != wantRun || !errors.Is(err, want) || wrongResult {
		s.Fatalf("key %s, body %s: got %+v, %v, want %v; the handler ran: %t, want %t", key, body, result, err, want, ran, wantRun)
	}
	return err
}

// stepScope is where a series of steps runs.
type stepScope int

const (
	inHandler stepScope = iota
	inNestedTransaction
)

// steps runs the random steps of a handler, or of a transaction that the handler has begun. Such a transaction uses no
// other handle, because its rollback would discard writes that the other handles consider complete.
func (s *sequence) steps(c *caller, tx *gorm.DB, scope stepScope) error {
	for range rapid.IntRange(0, 3).Draw(s.T, "steps") {
		db := tx
		if scope == inHandler {
			db = rapid.SampledFrom([]*gorm.DB{tx, s.db.WithContext(tx.Statement.Context), s.db}).Draw(s.T, "handle")
		}
		var err error
		switch rapid.SampledFrom([]string{"write", "deliver", "transaction", "fail"}).Draw(s.T, "step") {
		case "write":
			s.rows++
			c.pending.rows[s.rows] = true
			err = db.Exec("INSERT INTO numbers VALUES (?)", s.rows).Error
		case "deliver":
			err = s.deliver(c, db)
		case "transaction":
			before := c.pending.copy()
			if err = db.Transaction(func(tx *gorm.DB) error { return s.steps(c, tx, inNestedTransaction) }); err != nil {
				c.pending = before
			}
		case "fail":
			if scope == inHandler {
				err = s.db.WithContext(tx.Statement.Context).Exec("SELECT 1/0").Error
			}
		}
		if err != nil && rapid.Bool().Draw(s.T, "return the error") {
			return err
		}
	}
	if rapid.Bool().Draw(s.T, "fail") {
		return errHandler
	}
	return nil
}

// end ends a caller's transaction or standalone delivery in the model.
func (s *sequence) end(c *caller, committed bool) {
	if committed {
		maps.Copy(s.committed.keys, c.pending.keys)
		maps.Copy(s.committed.rows, c.pending.rows)
	}
	*c = caller{pending: modelState{keys: map[string]string{}, rows: map[int]bool{}}}
}

// After any sequence of calls by two callers, the database matches the model.
func TestSequences(t *testing.T) {
	db, err := gorm.Open(postgres.Open(gormtest.DSN(t)), &gorm.Config{Logger: logger.Discard})
	if err != nil {
		t.Fatal(err)
	}
	if err := db.Use(idempotency.New(idempotency.Config{})); err != nil {
		t.Fatal(err)
	}
	sweeper, err := idempotency.NewSweeper(db, idempotency.SweeperConfig{})
	if err != nil {
		t.Fatal(err)
	}
	db.Exec("CREATE TABLE numbers (n int)")
	rapid.Check(t, func(rt *rapid.T) {
		s := &sequence{T: rt, db: db, committed: modelState{keys: map[string]string{}, rows: map[int]bool{}}}
		db.Exec("TRUNCATE numbers, idempotency_keys")
		for i := range s.callers {
			c := &s.callers[i]
			s.end(c, false)
			defer func() {
				if c.tx != nil {
					c.tx.Rollback()
				}
			}()
		}
		caller := func() *caller { return &s.callers[rapid.IntRange(0, 1).Draw(rt, "caller")] }
		rt.Repeat(map[string]func(*rapid.T){
			"deliver": func(*rapid.T) {
				if c := caller(); c.tx != nil {
					_ = s.deliver(c, c.tx)
				} else {
					s.end(c, s.deliver(c, db) == nil)
				}
			},
			"begin or end": func(*rapid.T) {
				c := caller()
				switch {
				case c.tx == nil:
					c.tx = db.Begin()
				case rapid.Bool().Draw(rt, "commit"):
					s.end(c, c.tx.Commit().Error == nil)
				default:
					c.tx.Rollback()
					s.end(c, false)
				}
			},
			"forget": func(*rapid.T) {
				key := s.key()
				_, known := s.committed.keys[key]
				if err := idempotency.Forget(t.Context(), db, "s", key); (err == nil) != known {
					rt.Fatalf("Forget(%s): got %v, want success: %t", key, err, known)
				}
				delete(s.committed.keys, key)
			},
			"sweep": func(*rapid.T) {
				key := s.key()
				db.Exec("UPDATE idempotency_keys SET claimed_at = claimed_at - interval '31 days', "+
					"expires_at = expires_at - interval '31 days' WHERE event_id = ?", key)
				if _, err := sweeper.Sweep(t.Context()); err != nil {
					rt.Fatal(err)
				}
				delete(s.committed.keys, key)
			},
			"": func(*rapid.T) {
				var keys []string
				var rows []int
				db.Raw("SELECT event_id FROM idempotency_keys ORDER BY 1").Scan(&keys)
				db.Raw("SELECT n FROM numbers ORDER BY 1").Scan(&rows)
				if !slices.Equal(keys, slices.Sorted(maps.Keys(s.committed.keys))) || !slices.Equal(rows, slices.Sorted(maps.Keys(s.committed.rows))) {
					rt.Fatalf("got keys %v and rows %v, want %+v", keys, rows, s.committed)
				}
			},
		})
	})
}
