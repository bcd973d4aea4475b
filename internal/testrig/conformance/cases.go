package conformance

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
)

var cases = []struct {
	name string
	run  func(*fixture)

	// applies reports whether the case is meaningful in a cell. If it is nil, the case always runs.
	applies func(*fixture) bool
}{
	{name: "a duplicate gets the first response and no second effect", run: duplicate},
	{name: "a wrapped handle serves Idempotent and ordinary calls", run: wrapped, applies: notStrict},
	{name: "responses are replayed byte for byte", run: responses},
	{name: "only one of concurrent deliveries runs", run: race, applies: onPool},
	{name: "a duplicate that does not wait gets ErrInFlight", run: inFlight, applies: hasRowLocks},
	{name: "a forgotten key is reprocessed", run: forgotten},
	{name: "a batch is processed once", run: batch},
	{name: "a failed handler's writes are rolled back", run: writes},
	{name: "an unawaited goroutine loses no write", run: unawaited, applies: onPool},
	{name: "a joined call leaves the caller's transaction usable", run: joined},
	{name: "the caller cannot commit during a handler", run: midwayCommit, applies: onPostgresPool},
	{name: "a store's local setting ends with its transaction", run: localSetting, applies: onPostgresPool},
	{name: "the driver's SQLSTATE is reachable", run: sqlStates, applies: onPostgres},
	{name: "an error that the handler swallows fails the delivery", run: swallowed, applies: onPostgres},
	{name: "a commit that fails leaves no key", run: failedCommit, applies: canFailAtCommit},
	{name: "a cancelled call leaves no key", run: cancelled},
	{name: "a missing table is ErrSchema", run: missingTable, applies: onPool},
	{name: "the inbox retries a message and keeps a dead letter", run: inboxed},
}

func notStrict(s *fixture) bool       { return !s.Strict }
func hasRowLocks(s *fixture) bool     { return s.pool.Name() != "sqlite" }
func canFailAtCommit(s *fixture) bool { return !s.Handle.Joined && s.pool.Name() != "mysql" }
func onPool(s *fixture) bool          { return s.Handle.Name == Pool.Name }
func onPostgres(s *fixture) bool      { return s.pool.Name() == "postgres" }
func onPostgresPool(s *fixture) bool  { return onPostgres(s) && onPool(s) }

func wrapped(s *fixture) {
	db := idempotency.Wrap(s.db)
	for delivery := range 2 {
		result, err := db.Idempotent(s.source, "e", nil, s.writing("e"))
		s.requireResult(result, err, delivery > 0)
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
		s.Errorf("got %v from a query with a cancelled context, want context.Canceled", err)
	}
}

func duplicate(s *fixture) {
	body := []byte("\x00\x5c'\xff")
	var first *idempotency.Result
	for n := range 3 {
		result, err := s.do("e", body, func(tx *gorm.DB) error {
			return errors.Join(s.write(tx, "e"), idempotency.Respond(tx, 201, n))
		})
		s.requireResult(result, err, n > 0)
		if n == 0 {
			first = result
		}
		if result.Status != 201 || string(result.Body) != "0" || !result.ClaimedAt.Equal(first.ClaimedAt) {
			s.Errorf("delivery %d: got %+v, want the first response", n, result)
		}
	}
	result, err := s.do("e", []byte("other"), s.mustNotRun)
	s.requireError(result, err, idempotency.ErrDigestMismatch)
	// The model must read what the library wrote, regardless of GORM's naming strategy.
	var keys []idempotency.IdempotencyKey
	requireNil(s.T, s.db.Where(&idempotency.IdempotencyKey{Source: s.source, EventID: "e"}).Find(&keys).Error)
	sum := idempotency.SHA256().Sum(body)
	if len(keys) != 1 || !bytes.Equal(keys[0].PayloadDigest, sum[:]) || !keys[0].ClaimedAt.Equal(first.ClaimedAt) {
		s.Errorf("got rows %+v, want one with the first digest and claim time", keys)
	}
	s.requireEffects("e", 1)
}

func responses(s *fixture) {
	header := map[string][]string{"Location": {"/o/1"}, "Set-Cookie": {"a=\"1\"", "b=ü"}}
	for i, test := range []struct {
		raw  bool
		body []byte
	}{
		{body: nil},
		{body: []byte(`null`)},
		{body: []byte(`""`)},
		{body: []byte(`{}`)},
		{body: []byte(`9007199254740993`)},
		{body: []byte(`1e400`)},
		{body: []byte(`1e999999`)},
		{body: []byte(` {"b": 1.0, "a" : 2, "a":3}`)},
		{body: []byte(`"\\x41 \\ ' \" żółw 😀"`)},
		{body: []byte(`"\\u0000"`)},
		{body: []byte(`"\u0000"`)},
		{body: []byte(`"\ud800"`)},
		{body: []byte("\"\xff\"")},
		{raw: true, body: nil},
		{raw: true, body: []byte{}},
		{raw: true, body: []byte("\x00\x01\\x5c\\\x5c\xff'")},
		{raw: true, body: []byte(`{"a":1}`)},
	} {
		id := fmt.Sprint(i)
		first, err := s.do(id, nil, func(tx *gorm.DB) error {
			if test.raw {
				return idempotency.RespondRaw(tx, 200, header, test.body)
			}
			return idempotency.Respond(tx, 200, json.RawMessage(test.body))
		})
		s.requireExecuted(first, err)
		again, err := s.do(id, nil, s.mustNotRun)
		s.requireReplayed(again, err)
		key, err := idempotency.Lookup(s.Context(), s.db, s.source, id)
		requireNil(s.T, err)
		for _, body := range [][]byte{first.Body, again.Body, key.ResponseRaw} {
			if !bytes.Equal(body, test.body) || (body == nil) != (test.body == nil) {
				s.Errorf("got body %q, want %q", body, test.body)
			}
		}
		rawHeaderChanged := test.raw && !reflect.DeepEqual(again.Header, header)
		if !reflect.DeepEqual(first.Header, again.Header) || rawHeaderChanged {
			s.Errorf("got headers %q and then %q, want them unchanged", first.Header, again.Header)
		}
	}
}

func race(s *fixture) {
	const rounds = 20
	const deliveries = 4
	waiting := []idempotency.Option{idempotency.WithWait(time.Minute)}
	// With two pools, deliveries contend both in the in-process queue and in the database.
	pools := []*gorm.DB{s.db, s.open(s.T, s.dsn, s.Config)}
	if s.dsn == ":memory:" { // A second pool would open a different database.
		pools[1] = s.db
	}
	for round := range rounds {
		event := fmt.Sprint(round)
		var executed atomic.Int32
		var wg sync.WaitGroup
		start := make(chan struct{})
		for n := range deliveries {
			wg.Go(func() {
				<-start
				result, err := s.doOn(pools[n%2], event, nil, s.writing(event), slices.Concat(s.Options, waiting)...)
				if err != nil {
					s.Errorf("round %d: %v", round, err)
				} else if !result.Replayed {
					executed.Add(1)
				}
			})
		}
		close(start)
		wg.Wait()
		if executed.Load() != 1 {
			s.Errorf("round %d: got %d executed deliveries, want 1", round, executed.Load())
		}
		s.requireEffects(event, 1)
	}
}

func inFlight(s *fixture) {
	other := s.open(s.T, s.dsn, s.Config).WithContext(idempotency.WithoutScope(s.Context())) // The case itself may run in a handler.
	_, err := s.doOn(other, "e", nil, func(tx *gorm.DB) error {
		var duplicate sync.WaitGroup // On the handler's goroutine, the call would join its transaction.
		duplicate.Go(func() {
			result, err := s.do("e", nil, s.mustNotRun, idempotency.WithWait(0))
			s.requireError(result, err, idempotency.ErrInFlight)
		})
		duplicate.Wait()
		return s.write(tx, "e")
	})
	requireNil(s.T, err)
	if !s.Handle.Joined || !s.Strict { // A strict joined handle has a snapshot from before the holder's commit.
		result, err := s.do("e", nil, s.mustNotRun)
		s.requireReplayed(result, err)
	}
	s.requireEffects("e", 1)
}

func forgotten(s *fixture) {
	for n := range 2 {
		if n > 0 {
			requireNil(s.T, idempotency.Forget(s.Context(), s.db, s.source, "e"))
		}
		result, err := s.do("e", nil, s.writing("e"))
		s.requireExecuted(result, err)
	}
	s.requireEffects("e", 2)
}

// batch delivers overlapping batches, with IDs and digests that a driver or an encoding could corrupt.
func batch(s *fixture) {
	ids := []string{"plain", `q"u'o,t{e}s\`, "NULL", " ", "ß żółć 日本 😀"}
	for i, digest := range []idempotency.Digest{idempotency.SHA256(), idempotency.JSONDigest("/a"), idempotency.SHA256()} {
		opts := []idempotency.Option{idempotency.WithDigest(digest)}
		if !s.Handle.Joined {
			opts = append(opts, s.Options...)
		}
		stored := 0
		for _, size := range []int{4, 5, 5} { // The last ID is not ASCII.
			events := make([]idempotency.Event, size)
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
				if result.Replayed != (n < stored) || result.Provisional != s.Handle.Joined {
					s.Errorf("event %d of %d: got %+v, want Replayed = %t", n, size, result, n < stored)
				}
			}
			stored = size
		}
		for _, id := range ids {
			result, err := s.do(id+fmt.Sprint(i), []byte(id), s.mustNotRun, idempotency.WithDigest(digest))
			s.requireReplayed(result, err)
			s.requireEffects(id+fmt.Sprint(i), 1)
		}
	}
}

func writes(s *fixture) {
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
			if tx.Name() == "mysql" { // MySQL has no RETURNING.
				return tx.Raw("INSERT INTO effects (event) VALUES (?)", e.Event).Scan(&e.ID).Error
			}
			return tx.Raw("INSERT INTO effects (event) VALUES (@event) RETURNING id", map[string]any{"event": e.Event}).Scan(&e.ID).Error
		},
		"another context": func(tx *gorm.DB, e *effect) error { return tx.WithContext(context.Background()).Create(e).Error },
	} {
		_, err := s.do(name, nil, func(tx *gorm.DB) error { return errors.Join(write(tx, &effect{Event: s.source + name}), failure) })
		s.requireError(nil, err, failure)
		result, err := s.do(name, nil, func(tx *gorm.DB) error { return write(tx, &effect{Event: s.source + name}) })
		s.requireExecuted(result, err)
		s.requireEffects(name, 1)
	}
}

// unawaited makes the handler return while a write from its goroutine has been routed to its transaction, but not yet
// sent.
func unawaited(s *fixture) {
	null := slowNull{reached: make(chan struct{})}
	done := make(chan error)
	result, err := s.do("e", nil, func(tx *gorm.DB) error {
		store := s.pool.Session(&gorm.Session{Context: tx.Statement.Context, SkipDefaultTransaction: true})
		go func() {
			done <- store.Table("effects").Create(map[string]any{"event": s.source + "e", "ref": null}).Error
		}()
		<-null.reached
		return nil
	})
	s.requireExecuted(result, errors.Join(err, <-done))
	s.requireEffects("e", 1)
}

// slowNull is a NULL expression that takes a while to build.
type slowNull struct{ reached chan struct{} }

func (p slowNull) Build(b clause.Builder) {
	close(p.reached)
	time.Sleep(20 * time.Millisecond)
	_, _ = b.WriteString("NULL")
}

func joined(s *fixture) {
	requireNil(s.T, s.db.Transaction(func(tx *gorm.DB) error {
		result, err := s.doOn(tx, "e", nil, s.writing("e"))
		if err != nil || !result.Provisional {
			s.Errorf("got %+v, %v; want a provisional result", result, err)
		}
		_, err = s.doOn(tx, "broken", nil, func(tx *gorm.DB) error { return errors.Join(s.write(tx, "broken"), tx.Exec("SELECT nowhere()").Error) })
		if !s.matchesError(err, "42883", "nowhere") {
			s.Errorf("got %v, want an undefined function error", err)
		}
		result, err = s.doOn(tx, "e", nil, s.mustNotRun)
		if err != nil || !result.Replayed {
			s.Errorf("got %+v, %v; want a replay", result, err)
		}
		return err
	}))
	s.requireEffects("e", 1)
	s.requireEffects("broken", 0)
}

func midwayCommit(s *fixture) {
	own := s.db.Begin()
	defer own.Rollback()
	_, err := s.doOn(own, "e", nil, func(tx *gorm.DB) error {
		requireNil(s.T, s.write(tx, "e"))
		if err := own.Commit().Error; err == nil || !strings.Contains(err.Error(), "COMMIT is not allowed") {
			s.Errorf("the commit: got %v, want an error that names the cause", err)
		}
		return nil
	})
	if err == nil {
		s.Error("the call succeeded")
	}
	s.requireExecuted(s.do("e", nil, s.writing("e")))
	s.requireEffects("e", 1)
}

func localSetting(s *fixture) {
	s.requireExecuted(s.do("e", nil, func(tx *gorm.DB) error {
		err := s.db.WithContext(tx.Statement.Context).Transaction(func(own *gorm.DB) error {
			return errors.Join(own.Exec("SELECT set_config('app.tenant', ?, true)", "acme").Error, s.write(own, "e"))
		})
		var tenant string
		err = errors.Join(err, tx.Raw("SELECT current_setting('app.tenant', true)").Scan(&tenant).Error)
		if tenant != "" {
			s.Errorf("got the tenant %q after the store's transaction, want none", tenant)
		}
		return err
	}))
	s.requireEffects("e", 1)
}

func sqlStates(s *fixture) {
	s.ignoredTransientError = true
	for _, state := range []string{"23505", "40P01", "55P03", "57014"} {
		result, err := s.do(state, nil, func(tx *gorm.DB) error {
			return tx.Exec(`DO $$ BEGIN RAISE EXCEPTION 'on purpose' USING ERRCODE = '` + state + `'; END $$`).Error
		})
		s.requireError(result, err, nil)
		// With some drivers, GORM's TranslateError discards the driver's error, which the library cannot prevent.
		recognizable := s.State(err) == state || errors.Is(err, gorm.ErrDuplicatedKey)
		if !recognizable || errors.Is(err, idempotency.ErrSchema) {
			s.Errorf("got %v, want SQLSTATE %s", err, state)
		}
		s.requireEffects(state, 0)
	}
}

func swallowed(s *fixture) {
	for name, respond := range map[string]func(*gorm.DB) error{
		"no response": func(*gorm.DB) error { return nil },
		"response":    func(tx *gorm.DB) error { return idempotency.Respond(tx, 200, 1) },
	} {
		result, err := s.do(name, nil, func(tx *gorm.DB) error {
			_ = errors.Join(s.write(tx, name), tx.Exec("SELECT 1/0").Error)
			return respond(tx)
		})
		s.requireError(result, err, nil)
		s.requireEffects(name, 0)
	}
}

func failedCommit(s *fixture) {
	missingID := uint(1 << 30)
	result, err := s.do("e", nil, func(tx *gorm.DB) error { return tx.Create(&effect{Event: s.source + "e", Ref: &missingID}).Error })
	s.requireError(result, err, nil)
	if !s.matchesError(err, "23503", "FOREIGN KEY") {
		s.Errorf("got %v, want the commit's 23503", err)
	}
	s.requireEffects("e", 0)
}

func cancelled(s *fixture) {
	ctx, cancel := context.WithCancel(s.Context())
	if onPool(s) { // On a single-connection handle, cancellation would break the connection for later statements.
		result, err := s.doOn(s.db.WithContext(ctx), "during", nil, func(tx *gorm.DB) error {
			cancel()
			return tx.Exec("SELECT 1").Error
		})
		s.requireError(result, err, context.Canceled)
		s.requireEffects("during", 0)
	}
	cancel()
	result, err := s.doOn(s.db.WithContext(ctx), "before", nil, s.mustNotRun)
	s.requireError(result, err, context.Canceled)
	s.requireEffects("before", 0)
}

func missingTable(s *fixture) {
	config := s.Config
	config.Table = "nowhere"
	db := s.open(s.T, s.dsn, config)
	_, claim := s.doOn(db, "e", nil, s.mustNotRun)
	_, lookup := idempotency.Lookup(s.Context(), db, s.source, "e")
	for _, err := range []error{claim, lookup} {
		if !errors.Is(err, idempotency.ErrSchema) || !s.matchesError(err, "42P01", "nowhere") {
			s.Errorf("got %v without a table, want ErrSchema", err)
		}
	}
	requireIdle(s.T, db)
}

// inboxed adds messages on the cell's handle, and processes them once its transaction has ended.
func inboxed(s *fixture) {
	in, err := inbox.New(s.pool, inbox.Config{MaxAttempts: 2, Backoff: func(int) time.Duration { return 0 }})
	if err != nil {
		s.Fatal(err)
	}
	bodies := map[string]string{"retried é": "\x00\x5c'\xff", "dead é": ""}
	failure := errors.New("failed: é\x5c'")
	in.Handle(s.source, func(tx *gorm.DB, message inbox.Message) error {
		if string(message.Body) != bodies[message.ID] {
			s.Errorf("%q: got the body %q, want %q", message.ID, message.Body, bodies[message.ID])
		}
		if err := s.write(tx, message.ID); err != nil {
			return err
		}
		if message.ID == "dead é" || message.Attempt == 1 {
			return failure
		}
		return nil
	}, s.Options...)

	for id, body := range bodies {
		for range 2 {
			requireNil(s.T, s.retryConflicts(func() error {
				return in.Add(s.db, inbox.Message{Source: s.source, ID: id, Body: []byte(body)})
			}))
		}
	}
	s.requireEffects("retried é", 1)
	s.requireEffects("dead é", 0)
	s.Cleanup(func() {
		ctx := context.Background()
		requireNil(s.T, s.retryConflicts(func() error { return in.RunOnce(ctx) }))
		letters, err := in.DeadLetters(ctx, inbox.Filter{Source: s.source}, 10)
		if err != nil || len(letters) != 1 || letters[0].ID != "dead é" || letters[0].LastError != failure.Error() {
			s.Errorf("got the dead letters %+v, %v; want one with the handler's error", letters, err)
		}
	})
}
