package conformance

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"

	"github.com/gorm-idempotency/idempotency"
)

var cases = []struct {
	name string
	run  func(*scene)
	in   func(*scene) bool // where the case makes sense; nil: everywhere
}{
	{"a duplicate gets the first answer and no second effect", duplicate, nil},
	{"a wrapped handle serves Idempotent and ordinary calls", wrapped, func(s *scene) bool { return !s.Strict }},
	{"answers are replayed byte for byte", answers, nil},
	{"of those released together one runs", race, onPool},
	{"a duplicate that does not wait is told in flight", inFlight, func(s *scene) bool { return s.pool.Name() != "sqlite" }},
	{"a forgotten key runs again", forgotten, nil},
	{"a batch takes effect once", batch, nil},
	{"what a failed handler wrote is gone", writes, nil},
	{"a goroutine that nobody waits for loses no write", unawaited, onPool},
	{"a joined call leaves the caller's transaction usable", joined, nil},
	{"the driver's SQLSTATE is reachable", states, onPostgres},
	{"an error that the handler swallows fails the delivery", swallowed, onPostgres},
	{"a commit that fails leaves no key", failedCommit, func(s *scene) bool { return !s.Handle.Joined && s.pool.Name() != "mysql" }},
	{"a cancelled call leaves no key", cancelled, nil},
	{"a missing table is ErrSchema", missingTable, onPool},
}

func onPool(s *scene) bool     { return s.Handle.Name == Pool.Name }
func onPostgres(s *scene) bool { return s.pool.Name() == "postgres" }

func wrapped(s *scene) {
	db := idempotency.Wrap(s.db)
	for delivery := range 2 {
		result, err := db.Idempotent(s.source, "e", nil, s.writing("e"))
		s.require(result, err, delivery > 0)
	}
	s.requireEffects("e", 1)

	created := effect{Event: s.source + "ordinary"}
	requireNil(s.T, db.Create(&created).Error)
	requireNil(s.T, db.WithContext(s.Context()).First(&effect{}, created.ID).Error)

	if s.Handle.Name == Conn.Name {
		return // A *sql.Conn leaves cancellation to the driver, and lib/pq may finish the query first.
	}
	ctx, cancel := context.WithCancel(s.Context())
	cancel()
	if err := db.WithContext(ctx).First(&effect{}, created.ID).Error; !errors.Is(err, context.Canceled) {
		s.Errorf("a query with a cancelled context returned %v", err)
	}
}

func duplicate(s *scene) {
	body := []byte("\x00\x5c'\xff")
	var first *idempotency.Result
	for n := range 3 {
		result, err := s.do("e", body, func(tx *gorm.DB) error {
			return errors.Join(s.write(tx, "e"), idempotency.Respond(tx, 201, n))
		})
		s.require(result, err, n > 0)
		if n == 0 {
			first = result
		}
		if result.Status != 201 || string(result.Body) != "0" || !result.ClaimedAt.Equal(first.ClaimedAt) {
			s.Errorf("delivery %d: %+v", n, result)
		}
	}
	result, err := s.do("e", []byte("other"), s.unwanted)
	s.requireError(result, err, idempotency.ErrDigestMismatch)
	var keys []idempotency.IdempotencyKey // the model reads what the statements write, whatever names GORM gives to tables
	requireNil(s.T, s.db.Where(&idempotency.IdempotencyKey{Source: s.source, EventID: "e"}).Find(&keys).Error)
	sum := idempotency.SHA256().Sum(body)
	if len(keys) != 1 || !bytes.Equal(keys[0].PayloadDigest, sum[:]) || !keys[0].ClaimedAt.Equal(first.ClaimedAt) {
		s.Errorf("the rows are %+v", keys)
	}
	s.requireEffects("e", 1)
}

func answers(s *scene) {
	header := map[string][]string{"Location": {"/o/1"}, "Set-Cookie": {"a=\"1\"", "b=ü"}}
	for i, test := range []struct {
		raw  bool
		body []byte
	}{
		{false, nil},
		{false, []byte(`null`)},
		{false, []byte(`""`)},
		{false, []byte(`{}`)},
		{false, []byte(`9007199254740993`)},
		{false, []byte(`1e400`)},
		{false, []byte(`1e999999`)},
		{false, []byte(` {"b": 1.0, "a" : 2, "a":3}`)},
		{false, []byte(`"\\x41 \\ ' \" żółw 😀"`)},
		{false, []byte(`"\\u0000"`)},
		{false, []byte(`"\u0000"`)},
		{false, []byte(`"\ud800"`)},
		{false, []byte("\"\xff\"")},
		{true, nil},
		{true, []byte{}},
		{true, []byte("\x00\x01\\x5c\\\x5c\xff'")},
		{true, []byte(`{"a":1}`)},
	} {
		id := fmt.Sprint(i)
		first, err := s.do(id, nil, func(tx *gorm.DB) error {
			if test.raw {
				return idempotency.RespondRaw(tx, 200, header, test.body)
			}
			return idempotency.Respond(tx, 200, json.RawMessage(test.body))
		})
		s.require(first, err, false)
		again, err := s.do(id, nil, s.unwanted)
		s.require(again, err, true)
		key, err := idempotency.Lookup(s.Context(), s.db, s.source, id)
		requireNil(s.T, err)
		for _, body := range [][]byte{first.Body, again.Body, key.ResponseRaw} {
			if !bytes.Equal(body, test.body) || (body == nil) != (test.body == nil) {
				s.Errorf("%q has become %q", test.body, body)
			}
		}
		if !reflect.DeepEqual(first.Header, again.Header) || test.raw && !reflect.DeepEqual(again.Header, header) {
			s.Errorf("the headers are %q and then %q", first.Header, again.Header)
		}
	}
}

func race(s *scene) {
	const rounds, deliveries = 20, 4
	waiting := []idempotency.Option{idempotency.WithWait(time.Minute)}
	// Two of the deliveries meet in the queue of one process, and two in the database.
	pools := []*gorm.DB{s.db, s.open(s.T, s.dsn, s.Config)}
	if s.dsn == ":memory:" { // which no other pool reaches
		pools[1] = s.db
	}
	for round := range rounds {
		event := fmt.Sprint(round)
		var won atomic.Int32
		var together sync.WaitGroup
		start := make(chan struct{})
		for n := range deliveries {
			together.Go(func() {
				<-start
				result, err := s.on(pools[n%2], event, nil, s.writing(event), slices.Concat(s.Options, waiting)...)
				if err != nil {
					s.Errorf("round %d: %v", round, err)
				} else if !result.Replayed {
					won.Add(1)
				}
			})
		}
		close(start)
		together.Wait()
		if won.Load() != 1 {
			s.Errorf("round %d: %d deliveries won", round, won.Load())
		}
		s.requireEffects(event, 1)
	}
}

func inFlight(s *scene) {
	apart := s.open(s.T, s.dsn, s.Config).WithContext(idempotency.WithoutScope(s.Context())) // the case may itself run in a handler
	_, err := s.on(apart, "e", nil, func(tx *gorm.DB) error {
		var duplicate sync.WaitGroup // in the handler's goroutine the call would be the handler's
		duplicate.Go(func() {
			result, err := s.do("e", nil, s.unwanted, idempotency.WithWait(0))
			s.requireError(result, err, idempotency.ErrInFlight)
		})
		duplicate.Wait()
		return s.write(tx, "e")
	})
	requireNil(s.T, err)
	if !s.Handle.Joined || !s.Strict { // whose snapshot is older than the holder's commit
		result, err := s.do("e", nil, s.unwanted)
		s.require(result, err, true)
	}
	s.requireEffects("e", 1)
}

func forgotten(s *scene) {
	for n := range 2 {
		if n > 0 {
			requireNil(s.T, idempotency.Forget(s.Context(), s.db, s.source, "e"))
		}
		result, err := s.do("e", nil, s.writing("e"))
		s.require(result, err, false)
	}
	s.requireEffects("e", 2)
}

// batch delivers batches that overlap, with ids and digests that a driver or an encoding could change.
func batch(s *scene) {
	ids := []string{"plain", `q"u'o,t{e}s\`, "NULL", " ", "ß żółć 日本 😀"}
	for i, digest := range []idempotency.Digest{idempotency.SHA256(), idempotency.JSONDigest("/a"), idempotency.SHA256()} {
		opts := []idempotency.Option{idempotency.WithDigest(digest)}
		if !s.Handle.Joined {
			opts = append(opts, s.Options...)
		}
		known := 0
		for _, all := range []int{4, 5, 5} { // the last id is not ASCII
			events := make([]idempotency.Event, all)
			for n := range events {
				events[n] = idempotency.Event{ID: ids[n] + fmt.Sprint(i), Body: []byte(ids[n])}
			}
			results, err := idempotency.DoBatch(s.db, s.source, events, func(tx *gorm.DB, fresh []idempotency.Event) error {
				effects := make([]effect, len(fresh))
				for n, event := range fresh {
					effects[n].Event = s.source + event.ID
				}
				return tx.Create(&effects).Error
			}, opts...)
			requireNil(s.T, err)
			for n, result := range results {
				if result.Replayed != (n < known) || result.Provisional != s.Handle.Joined {
					s.Errorf("event %d of %d: %+v", n, all, result)
				}
			}
			known = all
		}
		for _, id := range ids {
			result, err := s.do(id+fmt.Sprint(i), []byte(id), s.unwanted, idempotency.WithDigest(digest))
			s.require(result, err, true)
			s.requireEffects(id+fmt.Sprint(i), 1)
		}
	}
}

func writes(s *scene) {
	failure := errors.New("the handler's own")
	for name, write := range map[string]func(tx *gorm.DB, e *effect) error{
		"Create": func(tx *gorm.DB, e *effect) error { return tx.Create(e).Error },
		"Exec": func(tx *gorm.DB, e *effect) error {
			return tx.Exec("INSERT INTO effects (event) VALUES (?)", e.Event).Error
		},
		"Transaction": func(tx *gorm.DB, e *effect) error {
			return tx.Transaction(func(tx *gorm.DB) error { return tx.Create(e).Error })
		},
		"Raw": func(tx *gorm.DB, e *effect) error {
			if tx.Name() == "mysql" { // which has no RETURNING
				return tx.Raw("INSERT INTO effects (event) VALUES (?)", e.Event).Scan(&e.ID).Error
			}
			return tx.Raw("INSERT INTO effects (event) VALUES (@event) RETURNING id", map[string]any{"event": e.Event}).Scan(&e.ID).Error
		},
		"another context": func(tx *gorm.DB, e *effect) error { return tx.WithContext(context.Background()).Create(e).Error },
	} {
		_, err := s.do(name, nil, func(tx *gorm.DB) error { return errors.Join(write(tx, &effect{Event: s.source + name}), failure) })
		s.requireError(nil, err, failure)
		result, err := s.do(name, nil, func(tx *gorm.DB) error { return write(tx, &effect{Event: s.source + name}) })
		s.require(result, err, false)
		s.requireEffects(name, 1)
	}
}

// unawaited lets the handler return while the write of its goroutine has found the handler, and is not sent yet.
func unawaited(s *scene) {
	on, done := pausing{make(chan struct{})}, make(chan error)
	result, err := s.do("e", nil, func(*gorm.DB) error {
		go func() {
			done <- s.pool.Session(&gorm.Session{SkipDefaultTransaction: true}).Table("effects").Create(map[string]any{"event": s.source + "e", "ref": on}).Error
		}()
		<-on.reached
		return nil
	})
	s.require(result, errors.Join(err, <-done), false)
	s.requireEffects("e", 1)
}

// pausing is a NULL that GORM takes a while to build.
type pausing struct{ reached chan struct{} }

func (p pausing) Build(b clause.Builder) {
	close(p.reached)
	time.Sleep(20 * time.Millisecond)
	_, _ = b.WriteString("NULL")
}

func joined(s *scene) {
	requireNil(s.T, s.db.Transaction(func(tx *gorm.DB) error {
		result, err := s.on(tx, "e", nil, s.writing("e"))
		if err != nil || !result.Provisional {
			s.Errorf("joined: %+v, %v", result, err)
		}
		_, err = s.on(tx, "broken", nil, func(tx *gorm.DB) error { return errors.Join(s.write(tx, "broken"), tx.Exec("SELECT absent()").Error) })
		if !s.says(err, "42883", "absent") {
			s.Errorf("a broken handler's call: %v", err)
		}
		if result, err = s.on(tx, "e", nil, s.unwanted); err != nil || !result.Replayed {
			s.Errorf("its duplicate: %+v, %v", result, err)
		}
		return err
	}))
	s.requireEffects("e", 1)
	s.requireEffects("broken", 0)
}

func states(s *scene) {
	s.ignoredTransientError = true
	for _, state := range []string{"23505", "40P01", "55P03", "57014"} {
		result, err := s.do(state, nil, func(tx *gorm.DB) error {
			return tx.Exec(`DO $$ BEGIN RAISE EXCEPTION 'on purpose' USING ERRCODE = '` + state + `'; END $$`).Error
		})
		s.requireError(result, err, nil)
		// With some drivers GORM's TranslateError leaves nothing of the driver's error. That is not ours to mend.
		if s.State(err) != state && !errors.Is(err, gorm.ErrDuplicatedKey) || errors.Is(err, idempotency.ErrSchema) {
			s.Errorf("got %v, want SQLSTATE %s", err, state)
		}
		s.requireEffects(state, 0)
	}
}

func swallowed(s *scene) {
	for name, answer := range map[string]func(*gorm.DB) error{
		"no answer": func(*gorm.DB) error { return nil },
		"answer":    func(tx *gorm.DB) error { return idempotency.Respond(tx, 200, 1) },
	} {
		result, err := s.do(name, nil, func(tx *gorm.DB) error {
			_ = errors.Join(s.write(tx, name), tx.Exec("SELECT 1/0").Error)
			return answer(tx)
		})
		s.requireError(result, err, nil)
		s.requireEffects(name, 0)
	}
}

func failedCommit(s *scene) {
	nowhere := uint(1 << 30)
	result, err := s.do("e", nil, func(tx *gorm.DB) error { return tx.Create(&effect{Event: s.source + "e", Ref: &nowhere}).Error })
	s.requireError(result, err, nil)
	if !s.says(err, "23503", "FOREIGN KEY") {
		s.Errorf("got %v, want the commit's 23503", err)
	}
	s.requireEffects("e", 0)
}

func cancelled(s *scene) {
	ctx, cancel := context.WithCancel(s.Context())
	if onPool(s) { // on a handle of one connection it would be the last statement
		result, err := s.on(s.db.WithContext(ctx), "during", nil, func(tx *gorm.DB) error {
			cancel()
			return tx.Exec("SELECT 1").Error
		})
		s.requireError(result, err, context.Canceled)
		s.requireEffects("during", 0)
	}
	cancel()
	result, err := s.on(s.db.WithContext(ctx), "before", nil, s.unwanted)
	s.requireError(result, err, context.Canceled)
	s.requireEffects("before", 0)
}

func missingTable(s *scene) {
	config := s.Config
	config.Table = "nowhere"
	db := s.open(s.T, s.dsn, config)
	_, claim := s.on(db, "e", nil, s.unwanted)
	_, lookup := idempotency.Lookup(s.Context(), db, s.source, "e")
	for _, err := range []error{claim, lookup} {
		if !errors.Is(err, idempotency.ErrSchema) || !s.says(err, "42P01", "nowhere") {
			s.Errorf("without a table: %v, want ErrSchema", err)
		}
	}
	requireIdle(s.T, db)
}
