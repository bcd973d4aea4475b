package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
)

// messagesPerKey is the lowest number at which a message can wait for another.
const messagesPerKey = 2

// keyFunc returns the ordering key of the message at an index of a backlog.
type keyFunc func(index int) string

func noKey(int) string { return "" }

func oneKey(int) string { return "key" }

// inboxOrdering compares backlogs that differ only in their ordering keys. On PostgreSQL and MySQL, a key adds one query
// to Add, and three to an attempt. Postponing and resuming a message takes four more statements. For the third and later
// messages of a backlog, it also takes a lookup and another update.
func (b *bench) inboxOrdering() (*table, error) {
	t := &table{Title: fmt.Sprintf("Messages per second with %s ordering keys", thousands(b.orderingKeys)), Columns: []string{
		"workers, no keys, messages/s", "interleaved ÷ no keys", "consecutive ÷ no keys", "Add, keys ÷ no keys",
	}}
	interleaved := func(index int) string { return fmt.Sprint("key", index%b.orderingKeys) }
	consecutive := func(index int) string { return fmt.Sprint("key", index/messagesPerKey) }
	return t, b.forEachFixture([]condition{local}, func(s *fixture) error {
		db, err := s.connectInbox(idempotency.Config{})
		if err != nil {
			return err
		}
		var variants []variant
		addRates := make([][]float64, 3)
		for i, keyOf := range []keyFunc{noKey, interleaved, consecutive} {
			messages := b.deliveries // The warm-up needs no full backlog.
			variants = append(variants, func() (float64, error) {
				took, err := s.runBacklog(db, messages, keyOf)
				messages = messagesPerKey * b.orderingKeys
				addRates[i] = append(addRates[i], 1000/took.adding)
				return 1000 / took.processing, err
			})
		}
		rates, err := b.compare(variants...)
		if err != nil {
			return err
		}
		t.add(s.product.name, spreadOf(rates[0]), ratio(rates[1], rates[0]), ratio(rates[2], rates[0]),
			ratio(addRates[1][1:], addRates[0][1:]))
		return nil
	})
}

// inboxSequence compares a short and a long backlog of one ordering key. Both are processed completely, because workers
// postpone the waiting messages first, and a sample would have too much or too little of that work.
func (b *bench) inboxSequence() (*table, error) {
	short := thousands(b.shortSequence)
	long := thousands(b.longSequence)
	t := &table{Title: "Time per message of one ordering key", Columns: []string{
		"workers, " + short + ", ms", "workers, " + long + " ÷ " + short, "Add, " + long + " ÷ " + short, "gap, ms", "longest gap, ms",
	}}
	return t, b.forEachFixture([]condition{local}, func(s *fixture) error {
		db, err := s.connectInbox(idempotency.Config{})
		if err != nil {
			return err
		}
		// The long backlog is too slow for several rounds. A short one on each side of it offsets a drift in the machine's speed.
		var runs []backlogTimes
		for _, messages := range []int{b.deliveries, b.shortSequence, b.longSequence, b.shortSequence} {
			took, err := s.runBacklog(db, messages, oneKey)
			if err != nil {
				return err
			}
			runs = append(runs, took)
		}
		before := runs[1] // The first run is the warm-up.
		longRun := runs[2]
		after := runs[3]
		t.add(s.product.name,
			spreadOf([]float64{before.processing, after.processing}),
			spreadOf([]float64{longRun.processing / before.processing, longRun.processing / after.processing}),
			spreadOf([]float64{longRun.adding / before.adding, longRun.adding / after.adding}),
			spreadOf(longRun.gaps), exactly(slices.Max(longRun.gaps)))
		return nil
	})
}

// backlogTimes has the results of one backlog, in milliseconds.
type backlogTimes struct {
	// adding and processing are per message.
	adding, processing float64
	// gaps has the times from the return of a handler to the start of the next of its key. They include the commit,
	// because the next handler may start before the call that commits returns.
	gaps []float64
}

// runBacklog adds new messages one by one, processes them with the default configuration, and verifies their order.
func (s *fixture) runBacklog(db *gorm.DB, messages int, keyOf keyFunc) (took backlogTimes, err error) {
	if s.product.id == "postgres" { // Otherwise a round would pay for the dead rows of the previous one.
		if err := db.Exec("VACUUM ANALYZE").Error; err != nil {
			return took, err
		}
	}
	in, err := inbox.New(db, inbox.Config{})
	if err != nil {
		return took, err
	}
	timer := gapTimer{returned: make(map[string]time.Time)}
	in.Handle(source, timer.handle)
	added := make([]inbox.Message, messages)
	for i, event := range s.newEvents(messages) {
		added[i] = inbox.Message{Source: source, ID: event, Body: payload, OrderingKey: keyOf(i)}
	}

	began := time.Now()
	for _, m := range added {
		if err := in.Add(db, m); err != nil {
			return took, err
		}
	}
	took.adding = milliseconds(began) / float64(messages)

	began = time.Now()
	stop := runInbox(context.Background(), in)
	if err := errors.Join(timer.require(messages), stop()); err != nil {
		return took, err
	}
	took.processing = milliseconds(began) / float64(messages)
	took.gaps = timer.gaps

	var committed []string
	if err := db.Model(&order{}).Order("id DESC").Limit(messages).Pluck("event", &committed).Error; err != nil {
		return took, err
	}
	slices.Reverse(committed)
	return took, checkOrder(added, committed)
}

// gapTimer records the time between the handlers of each ordering key.
type gapTimer struct {
	progress
	mu       sync.Mutex
	returned map[string]time.Time
	gaps     []float64
}

func (g *gapTimer) handle(tx *gorm.DB, m inbox.Message) error {
	g.start(m.OrderingKey)
	defer g.finish(m.OrderingKey)
	return g.place(tx, m.ID)
}

func (g *gapTimer) start(key string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if previous, ok := g.returned[key]; ok {
		g.gaps = append(g.gaps, milliseconds(previous))
	}
}

func (g *gapTimer) finish(key string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.returned[key] = time.Now()
}

// checkOrder verifies that each added message was committed, and that those of an ordering key were written in order.
func checkOrder(added []inbox.Message, committed []string) error {
	positions := make(map[string]int, len(committed))
	for i, event := range committed {
		positions[event] = i
	}
	latest := make(map[string]int)
	for _, m := range added {
		position, ok := positions[m.ID]
		if !ok {
			return fmt.Errorf("invalid results: message %s was lost", m.ID)
		}
		if isEarly := m.OrderingKey != "" && position < latest[m.OrderingKey]; isEarly {
			return fmt.Errorf("invalid results: message %s of ordering key %q ran out of order", m.ID, m.OrderingKey)
		}
		latest[m.OrderingKey] = position
	}
	return nil
}
