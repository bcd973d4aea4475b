//go:build unix

package main

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
)

// Producers add changes of entities, with the entity as the ordering key. Each run of a handler calls the observer, and then
// writes an entry. The checker compares the entries and the observed runs with the changes that the producers have committed.

const (
	// postingSource uses Handle, and exportSource uses HandleExternal.
	postingSource = "posting"
	exportSource  = "export"
	// noticeSource has external calls that return no function, so that their keys can commit together. They write no entry.
	noticeSource = "notice"
	observerPath = "/observer"

	producers = 4
	// lockedEntities is the number of a source's entities that the producers lock. They use one more without a lock.
	lockedEntities = 5
	// maxEntityBacklog limits the messages of an entity, so that the inbox empties soon after the run.
	maxEntityBacklog = 4

	// unordered is the number of a change whose producer has not locked the entity.
	unordered = -1
	// brokenChange is the number of the change of a broken entity that becomes a dead letter.
	brokenChange = 1
	// fatalChange follows it, and kills its process after the commit, before the worker can resume the entity's last change.
	fatalChange = brokenChange + 1

	// timelyUnderFaults is how long after Add no attempt can have outlasted Timeout, even if the server's clock jumps. Nor can
	// a shutdown have abandoned its handler, which takes a second.
	timelyUnderFaults = min(attemptTimeout-maxJump, time.Second)
)

var orderedSources = []string{postingSource, exportSource, noticeSource}

// orderingTables have the producers' entities and changes, and the handlers' entries.
const orderingTables = `
CREATE TABLE entities (entity varchar(64) PRIMARY KEY, version int NOT NULL);
CREATE TABLE changes (event varchar(64), entity varchar(64), number int);
CREATE TABLE entries (event varchar(64), entity varchar(64), token varchar(64), predecessors int)`

// entity is what a sequence of messages is about. Its name is their ordering key.
type entity struct{ source, name string }

func entityOf(source string, label any) entity {
	return entity{source: source, name: fmt.Sprint(source, "-", label)}
}

// blockedEntity has a brokenChange and a fatalChange. No producer adds to it later, because a new message would resume it.
func blockedEntity(source string) entity { return entityOf(source, "blocked") }

// change is the body of a message.
type change struct {
	// Event consists of the entity, the producer's transaction and the number.
	Event  string
	Entity string
	// Number counts the committed changes of the entity from zero, or is unordered.
	Number int
	// TimelyUntil is relative to the start of the stress test. A run that ends sooner cannot have outlasted its timeouts.
	TimelyUntil time.Duration
}

func (c change) message(source string) inbox.Message {
	body, _ := json.Marshal(c)
	return inbox.Message{Source: source, ID: c.Event, OrderingKey: c.Entity, Body: body}
}

// handleChanges registers the workers' handlers.
func (s *shop) handleChanges() {
	ignoreWhiteSpace := idempotency.WithDigest(idempotency.JSONDigest())
	s.inbox.Handle(postingSource, func(tx *gorm.DB, m inbox.Message) error {
		write, err := s.applyChange(m)
		if err != nil {
			return err
		}
		return write(tx)
	}, ignoreWhiteSpace)
	s.inbox.HandleExternal(exportSource, func(_ context.Context, _ string, m inbox.Message) (func(*gorm.DB) error, error) {
		return s.applyChange(m)
	}, ignoreWhiteSpace)
	s.inbox.HandleExternal(noticeSource, func(_ context.Context, _ string, m inbox.Message) (func(*gorm.DB) error, error) {
		_, err := s.applyChange(m)
		return nil, err
	}, ignoreWhiteSpace)
}

// applyChange calls the observer, and returns the function that writes the entry. It ignores the handler's context, so that
// the observed run cannot outlast the handler.
func (s *shop) applyChange(m inbox.Message) (func(*gorm.DB) error, error) {
	response, err := http.Post(s.bankURL+observerPath, "application/json", bytes.NewReader(m.Body))
	if err != nil {
		return nil, err
	}
	defer func() { _ = response.Body.Close() }()
	if response.StatusCode == http.StatusUnprocessableEntity {
		return nil, idempotency.Permanent(errors.New("the change is broken"))
	}
	token, err := io.ReadAll(response.Body)
	return func(tx *gorm.DB) error {
		var predecessors int
		if err := tx.Raw(`SELECT count(*) FROM entries WHERE entity = ?`, m.OrderingKey).Scan(&predecessors).Error; err != nil {
			return err
		}
		if err := tx.Exec(`INSERT INTO entries VALUES (?, ?, ?, ?)`, m.ID, m.OrderingKey, string(token), predecessors).Error; err != nil {
			return err
		}
		if isFatal := m.OrderingKey == blockedEntity(m.Source).name && predecessors == fatalChange; isFatal {
			return idempotency.AfterCommit(tx, killBetweenMessages)
		}
		return s.failSometimes(tx)
	}, err
}

func killBetweenMessages(context.Context) {
	fmt.Println("killed between two messages of an ordering key")
	_ = killSelf()
	select {} // The signal is asynchronous, and the worker must not continue.
}

// observer is a mock service that times the runs of all workers with one clock.
type observer struct {
	began time.Time
	// broken has the names of the entities whose brokenChange fails permanently.
	broken sync.Map
	// gates has a channel for each event whose runs last until that channel is closed.
	gates sync.Map

	mu   sync.Mutex
	runs []*observedRun
}

// observedRun is a part of one run of a handler. Its times are relative to the start of the stress test.
type observedRun struct {
	change

	token        string
	began, ended time.Duration
	succeeded    bool
}

func (r *observedRun) isTimely() bool { return r.ended < r.TimelyUntil }

func (r *observedRun) String() string { return fmt.Sprintf("%s (%v to %v)", r.Event, r.began, r.ended) }

// ServeHTTP responds with the token of the run.
func (o *observer) ServeHTTP(response http.ResponseWriter, request *http.Request) {
	run := &observedRun{token: fmt.Sprint(rand.Uint64())}
	if err := json.NewDecoder(request.Body).Decode(&run.change); err != nil {
		return // The worker was killed during its request.
	}
	o.begin(run)
	if gate, ok := o.gates.Load(run.Event); ok {
		<-gate.(chan struct{})
	}
	time.Sleep(rand.N(10 * time.Millisecond))
	run.ended = time.Since(o.began)
	if _, isBroken := o.broken.Load(run.Entity); isBroken && run.Number == brokenChange {
		response.WriteHeader(http.StatusUnprocessableEntity)
		return
	}
	run.succeeded = true
	_, _ = io.WriteString(response, run.token)
}

func (o *observer) begin(run *observedRun) {
	o.mu.Lock()
	defer o.mu.Unlock()
	run.began = time.Since(o.began)
	o.runs = append(o.runs, run)
}

func (o *observer) hasBegun(c change) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return slices.ContainsFunc(o.runs, func(run *observedRun) bool { return run.Event == c.Event })
}

// orderWithoutFaults runs the producers for the given time, with workers whose attempts never time out. The contract then
// excuses no overlap. Nor does a held message become due by itself in time, so each must be resumed.
func (s *inboxStorm) orderWithoutFaults(ctx context.Context, length time.Duration, bankURLs ...string) error {
	s.faultsStopped.Store(true)
	defer s.faultsStopped.Store(false)
	stopWorkers := s.startWorkers(ctx, patientWorkerCommand, bankURLs...)
	defer stopWorkers()
	s.timelyFor = time.Hour

	if producersCanOverlap := s.database != onSQLite; producersCanOverlap {
		for _, source := range orderedSources {
			// On a busy machine, the server may end the producer's transaction for being idle.
			if err := withRetry(func() error { return s.commitLate(ctx, entityOf(source, randomName())) }); err != nil {
				return fmt.Errorf("commit a message late: %w", err)
			}
		}
	}
	s.produce(ctx, length)
	isEmpty := func(ctx context.Context) bool { return s.isZero(ctx, `SELECT count(*) FROM idempotency_keys_inbox`) }
	if !await(ctx, recoveryTimeout, isEmpty) {
		s.violated("messages with an ordering key were not processed, although no fault was injected")
		return errViolated
	}
	return nil
}

// commitLate commits an earlier message while a later one is running. Each is the first of its sequence when a worker finds it.
func (s *inboxStorm) commitLate(ctx context.Context, e entity) error {
	db := s.orm.WithContext(ctx)
	earlier := s.newChange(e, "earlier", unordered)
	later := s.newChange(e, "later", unordered)
	gate := make(chan struct{})
	defer close(gate)
	s.observer.gates.Store(later.Event, gate)

	err := db.Transaction(func(tx *gorm.DB) error {
		if err := s.addChange(tx, e, earlier); err != nil {
			return err
		}
		if err := db.Transaction(func(other *gorm.DB) error { return s.addChange(other, e, later) }); err != nil {
			return err
		}
		isLaterRunning := func(context.Context) bool {
			tx.Exec(`SELECT 1`) // The transaction must not be idle.
			return s.observer.hasBegun(later)
		}
		if !await(ctx, recoveryTimeout, isLaterRunning) {
			s.violated("%s: an uncommitted message has held it back", later.Event)
		}
		return nil
	})
	if err != nil {
		return err
	}
	// The table only shows when the gate may open. Whether the runs overlap is up to the observer.
	const neverHeld = `SELECT count(*) FROM idempotency_keys_inbox WHERE event_id = ? AND held_until IS NULL`
	wasTried := func(ctx context.Context) bool {
		return s.observer.hasBegun(earlier) || s.isZero(ctx, neverHeld, earlier.Event)
	}
	if !await(ctx, recoveryTimeout, wasTried) {
		s.violated("%s: no worker has tried it while a later message was running", earlier.Event)
	}
	s.count("earlier message committed late")
	return nil
}

// startProducers adds changes for the given time, and a dead letter to each source. wait returns when those have been retried.
func (s *inboxStorm) startProducers(ctx context.Context, length time.Duration) (wait func()) {
	s.timelyFor = timelyUnderFaults
	afterOutage := time.Now().Add(length * 2 / 3)
	var group sync.WaitGroup
	for _, source := range orderedSources {
		group.Go(func() { s.blockAndRetry(ctx, source, afterOutage) })
	}
	group.Go(func() { s.produce(ctx, length) })
	return group.Wait
}

func (s *inboxStorm) produce(ctx context.Context, length time.Duration) {
	end := time.Now().Add(length)
	var group sync.WaitGroup
	for i := range uint64(producers) {
		random := rand.New(rand.NewPCG(s.seed, 2*senders+i))
		group.Go(func() {
			for ctx.Err() == nil && time.Now().Before(end) {
				s.produceNext(ctx, random)
				sleep(ctx, rand.N(100*time.Millisecond))
			}
		})
	}
	group.Wait()
}

var errRolledBack = errors.New("the producer has rolled back")

// produceNext runs one transaction, unless its entity's backlog is full. It may then add one of its messages again. Errors are
// expected, and the table changes shows what was committed.
func (s *inboxStorm) produceNext(ctx context.Context, random *rand.Rand) {
	ctx, cancel := context.WithTimeout(ctx, recoveryTimeout)
	defer cancel()
	db := s.orm.WithContext(ctx)
	label := random.IntN(lockedEntities + 1)
	e := entityOf(orderedSources[random.IntN(len(orderedSources))], label)
	var backlog int
	if err := db.Raw(countMessages, e.name).Scan(&backlog).Error; err != nil || backlog >= maxEntityBacklog {
		return
	}

	var added []change
	err := db.Transaction(func(tx *gorm.DB) (err error) {
		if locks := label < lockedEntities; locks {
			added, err = s.addInOrder(tx, e, 1+random.IntN(3))
		} else {
			added = []change{s.newChange(e, randomName(), unordered)}
			err = s.addChange(tx, e, added[0])
		}
		time.Sleep(rand.N(10 * time.Millisecond)) // Other producers overlap, or wait for the lock.
		if rollsBack := err == nil && random.IntN(10) == 0; rollsBack {
			s.count("producer rolled back")
			return errRolledBack
		}
		return err
	})
	if addsAgain := err == nil && random.IntN(2) == 0; !addsAgain {
		return
	}
	duplicate := added[random.IntN(len(added))].message(e.source)
	kind := "ordered message added again"
	if random.IntN(2) == 0 {
		duplicate.Body = append(duplicate.Body, '\n')
		kind += " with an equivalent body"
	}
	sleep(ctx, rand.N(100*time.Millisecond))
	if s.inbox.Add(db, duplicate) == nil {
		s.count(kind)
	}
}

// addInOrder locks an entity, and adds its next changes.
func (s *inboxStorm) addInOrder(tx *gorm.DB, e entity, count int) ([]change, error) {
	update := tx.Exec(`UPDATE entities SET version = version + ? WHERE entity = ?`, count, e.name)
	if isNew := update.Error == nil && update.RowsAffected == 0; isNew {
		update = tx.Exec(`INSERT INTO entities VALUES (?, ?)`, e.name, count)
	}
	if update.Error != nil {
		return nil, update.Error
	}
	var version int
	if err := tx.Raw(`SELECT version FROM entities WHERE entity = ?`, e.name).Scan(&version).Error; err != nil {
		return nil, err
	}
	transaction := randomName()
	var added []change
	for number := version - count; number < version; number++ {
		c := s.newChange(e, transaction, number)
		if err := s.addChange(tx, e, c); err != nil {
			return nil, err
		}
		added = append(added, c)
	}
	return added, nil
}

func (s *inboxStorm) newChange(e entity, transaction string, number int) change {
	event := fmt.Sprintf("%s/%s/%d", e.name, transaction, number)
	return change{Event: event, Entity: e.name, Number: number, TimelyUntil: time.Since(s.began) + s.timelyFor}
}

func randomName() string { return fmt.Sprintf("%012x", rand.Uint64()>>16) }

func (s *inboxStorm) addChange(tx *gorm.DB, e entity, c change) error {
	if err := tx.Exec(`INSERT INTO changes VALUES (?, ?, ?)`, c.Event, c.Entity, c.Number).Error; err != nil {
		return err
	}
	return s.inbox.Add(tx, c.message(e.source))
}

// blockAndRetry makes a dead letter in the middle of a sequence, and verifies that another key of its source goes on. It retries
// the dead letter no sooner than retryAt. checkSequence finds any message that has overtaken it, and checkInboxTable one that
// stays held after fatalChange.
func (s *inboxStorm) blockAndRetry(ctx context.Context, source string, retryAt time.Time) {
	blocked := blockedEntity(source)
	bystander := entityOf(source, "bystander")
	s.observer.broken.Store(blocked.name, true)
	var deadLetter string

	adds := func(e entity) func(context.Context) bool {
		return func(ctx context.Context) bool {
			err := s.orm.WithContext(ctx).Transaction(func(tx *gorm.DB) error {
				_, err := s.addInOrder(tx, e, fatalChange+2)
				return err
			})
			return err == nil
		}
	}
	isDead := func(ctx context.Context) bool {
		const query = `SELECT event_id FROM idempotency_keys_inbox WHERE ordering_key = ? AND run_at IS NULL`
		return s.orm.WithContext(ctx).Raw(query, blocked.name).Scan(&deadLetter).Error == nil && deadLetter != ""
	}
	hasBystanderFinished := func(ctx context.Context) bool { return s.isZero(ctx, countMessages, bystander.name) }
	// After an error, only the table shows whether Retry has worked.
	retries := func(ctx context.Context) bool {
		_, _ = s.inbox.Retry(ctx, inbox.Filter{Source: source, ID: deadLetter})
		return s.isZero(ctx, countMessages+` AND run_at IS NULL`, blocked.name)
	}

	if !await(ctx, s.drainTimeout, adds(blocked)) || !await(ctx, s.drainTimeout, isDead) {
		s.violated("%s: the broken change has not become a dead letter", blocked.name)
		return
	}
	if !await(ctx, s.drainTimeout, adds(bystander)) || !await(ctx, s.drainTimeout, hasBystanderFinished) {
		s.violated("%s: its messages were not processed while another key had a dead letter", bystander.name)
	}
	sleep(ctx, time.Until(retryAt))
	s.observer.broken.Delete(blocked.name)
	if await(ctx, s.drainTimeout, retries) { // Otherwise checkInboxTable reports it.
		s.count("dead letter with an ordering key retried")
	}
}

const countMessages = `SELECT count(*) FROM idempotency_keys_inbox WHERE ordering_key = ?`

func (s *inboxStorm) isZero(ctx context.Context, query string, args ...any) bool {
	var count int
	err := s.orm.WithContext(ctx).Raw(query, args...).Scan(&count).Error
	return err == nil && count == 0
}

// entry is the row that a handler writes.
type entry struct {
	Event, Token string
	// Predecessors is the number of the entity's entries that the handler has seen.
	Predecessors int
}

// checkOrdering compares the committed changes with the entries and the observed runs. It does not use the library.
func (s *inboxStorm) checkOrdering(db *gorm.DB) error {
	var changes []change
	var entries []entry
	var noticeKeys []string
	changesErr := db.Raw(`SELECT event, entity, number FROM changes ORDER BY number`).Scan(&changes).Error
	entriesErr := db.Raw(`SELECT event, token, predecessors FROM entries`).Scan(&entries).Error
	keysErr := db.Raw(`SELECT event_id FROM idempotency_keys WHERE source = ?`, noticeSource).Scan(&noticeKeys).Error
	if err := errors.Join(changesErr, entriesErr, keysErr); err != nil {
		return err
	}
	s.orderedMessages = len(changes)
	s.notices = len(noticeKeys)

	changesByEvent := groupBy(changes, func(c change) string { return c.Event })
	entriesByEvent := groupBy(entries, func(e entry) string { return e.Event })
	runsByEvent := groupBy(s.observer.runs, func(r *observedRun) string { return r.Event })
	for event := range runsByEvent {
		if changesByEvent[event] == nil {
			s.violated("%s: it has run, although its producer has rolled back", event)
		}
	}
	for name, sequence := range groupBy(changes, func(c change) string { return c.Entity }) {
		if strings.HasPrefix(name, noticeSource) {
			s.checkNotices(sequence, noticeKeys, runsByEvent)
		} else {
			s.checkSequence(sequence, entriesByEvent, runsByEvent)
		}
	}
	for _, runs := range groupBy(s.observer.runs, func(r *observedRun) string { return r.Entity }) {
		s.checkOverlap(runs)
	}
	return nil
}

// checkSequence verifies that each change was applied once. In a defined order, none of its runs may begin before the committed
// run of its predecessor has ended. No fault excuses that: until that run commits, the predecessor has not succeeded.
func (s *inboxStorm) checkSequence(sequence []change, entries map[string][]entry, runs map[string][]*observedRun) {
	var predecessor *observedRun
	for _, c := range sequence {
		if len(entries[c.Event]) != 1 {
			s.violated("%s: got %d entries, want 1", c.Event, len(entries[c.Event]))
			continue
		}
		if c.Number == unordered {
			continue
		}
		written := entries[c.Event][0]
		committed := slices.IndexFunc(runs[c.Event], func(r *observedRun) bool { return r.token == written.Token })
		if committed < 0 {
			s.violated("%s: its entry belongs to none of its runs", c.Event)
			continue
		}
		s.checkFollows(runs[c.Event][0], predecessor)
		if written.Predecessors != c.Number {
			s.violated("%s: its handler has seen %d entries of the entity, want %d", c.Event, written.Predecessors, c.Number)
		}
		predecessor = runs[c.Event][committed]
	}
}

// checkNotices is checkSequence for changes without entries. Any successful run may be the one that has committed.
func (s *inboxStorm) checkNotices(sequence []change, keys []string, runs map[string][]*observedRun) {
	var predecessor *observedRun
	for _, c := range sequence {
		successes := slices.DeleteFunc(slices.Clone(runs[c.Event]), func(r *observedRun) bool { return !r.succeeded })
		if len(successes) == 0 || !slices.Contains(keys, c.Event) {
			s.violated("%s: it lacks a successful run or a key", c.Event)
			continue
		}
		if c.Number != unordered {
			s.checkFollows(runs[c.Event][0], predecessor)
			predecessor = slices.MinFunc(successes, func(a, b *observedRun) int { return cmp.Compare(a.ended, b.ended) })
		}
	}
}

// checkFollows takes a nil predecessor for the first change of an entity.
func (s *inboxStorm) checkFollows(run, predecessor *observedRun) {
	if hasOvertaken := predecessor != nil && run.began < predecessor.ended; hasOvertaken {
		s.violated("%v has overtaken %v", run, predecessor)
	}
}

// checkOverlap compares an entity's runs, including failed ones and those without a defined order. They are sorted by their
// start. The contract excuses an attempt that is slow or frozen, possibly before its handler starts, so only timely runs count.
// Two payloads of one event do not exclude each other.
func (s *inboxStorm) checkOverlap(runs []*observedRun) {
	timely := slices.DeleteFunc(runs, func(r *observedRun) bool { return !r.isTimely() })
	s.timelyRuns += len(timely)
	for i, run := range timely {
		for _, next := range timely[i+1:] {
			if overlaps := next.began < run.ended && next.Event != run.Event; overlaps {
				s.violated("%v overlaps with %v", next, run)
			}
		}
	}
}

func groupBy[T any](values []T, keyOf func(T) string) map[string][]T {
	groups := map[string][]T{}
	for _, value := range values {
		groups[keyOf(value)] = append(groups[keyOf(value)], value)
	}
	return groups
}
