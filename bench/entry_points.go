package main

import (
	"errors"
	"fmt"
	"runtime"
	"slices"
	"strconv"
	"time"

	"gorm.io/gorm"
)

// entryPoint is a way to reach the library.
type entryPoint struct {
	// id selects the entry point on the command line.
	id   string
	name string
	open func(*trial) (sides, error)
}

var allEntryPoints = []entryPoint{
	{id: "do", name: "Do", open: (*trial).do},
	{id: "value", name: "DoValue", open: (*trial).doValue},
	{id: "batch", name: "DoBatch of 10", open: (*trial).doBatch},
	{id: "joined", name: "Do in db.Transaction", open: (*trial).joinedCall},
	{id: "context", name: "store, by context", open: (*trial).storeByContext},
	{id: "goroutine", name: "store, by goroutine", open: (*trial).storeByGoroutine},
	{id: "github", name: "Handler, GitHub", open: gitHub.handler},
	{id: "shopify", name: "Handler, Shopify", open: shopify.handler},
	{id: "slack", name: "Handler, Slack", open: slack.handler},
	{id: "stripe", name: "Handler, Stripe", open: stripe.handler},
	{id: "standard", name: "Handler, Standard Webhooks", open: standard.handler},
	{id: "event-id", name: "EventID", open: standard.middleware},
	{id: "key", name: "IdempotencyKey", open: (*trial).unquotedKey},
	{id: "quoted-key", name: "IdempotencyKey, quoted", open: (*trial).quotedKey},
	{id: "gin", name: "gin", open: (*trial).gin},
	{id: "echo", name: "Echo 5", open: (*trial).echo},
	{id: "echo4", name: "Echo 4", open: (*trial).echo4},
	{id: "fiber", name: "Fiber", open: (*trial).fiber},
	{id: "grpc", name: "gRPC", open: (*trial).grpc},
	{id: "otel", name: "OpenTelemetry", open: (*trial).otel},
	{id: "inbox", name: "inbox", open: (*trial).inbox},
	{id: "outbox", name: "outbox", open: (*trial).outbox},
}

// sides are the two implementations of an entry point's job.
type sides struct{ baseline, library side }

// side prepares the delivery of a new event. Only deliver is timed, because building and signing are the sender's work.
type side func(event string) (deliver func() error)

// shape specifies a delivery, and how often it is measured.
type shape struct {
	// id selects the shape on the command line.
	id           string
	payloadBytes int
	statements   int
	// perRound is the number of deliveries per side and round.
	perRound int
	rounds   int
	// warmUps is the number of deliveries in the round that is not measured. A long handler needs none.
	warmUps int
}

// shapes returns a shape for each column of ratios.
func (s size) shapes(c condition) []shape {
	const smallPayload = 1 << 10
	perRound := max(1, s.perRound(c)/8)
	longRounds := min(s.rounds, minRounds)
	if c.delay > 0 {
		longRounds = 1 // A delivery takes about a second, most of which is the constant delay.
	}
	return []shape{
		{id: "small", payloadBytes: smallPayload, statements: 1, perRound: perRound, rounds: s.rounds, warmUps: perRound},
		{id: "large", payloadBytes: s.largePayload, statements: 1, perRound: 1, rounds: s.rounds, warmUps: 1},
		{id: "long", payloadBytes: smallPayload, statements: s.manyStatements, perRound: 1, rounds: longRounds},
	}
}

// entryPoints compares each entry point with hand-written code for the same job.
func (b *bench) entryPoints() (*table, error) {
	t := &table{Title: "Entry points, library ÷ baseline", Columns: []string{"baseline, ms", "1 KiB", "10 MiB", "1,000 statements"}}
	return t, b.forEachFixture([]condition{local, network}, func(s *fixture) error {
		if s.product.embedded {
			return nil
		}
		for _, pool := range s.pools { // A queue's sender and worker each need a connection, and so does the inbox's maintenance.
			pool.SetMaxOpenConns(inboxConnections)
			pool.SetMaxIdleConns(inboxConnections)
		}
		if err := errors.Join(s.migrateInbox(), s.bare.db.AutoMigrate(&queuedMessage{})); err != nil {
			return err
		}
		for _, e := range allEntryPoints {
			if !b.only.entryPoints.has(e.id) {
				continue
			}
			cells, err := b.entryPointCells(s, e)
			if err != nil {
				return fmt.Errorf("%s: %w", e.name, err)
			}
			t.add(rowName(s.product.name, s.condition)+": "+e.name, cells...)
		}
		return nil
	})
}

func (b *bench) entryPointCells(s *fixture, e entryPoint) ([]spread, error) {
	baseline := notApplicable
	var ratios []spread
	for i, sh := range b.shapes(s.condition) {
		if !b.only.shapes.has(sh.id) {
			ratios = append(ratios, notApplicable)
			continue
		}
		took, err := b.compareSides(s, e, sh)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", sh.id, err)
		}
		if i == 0 {
			baseline = spreadOf(took[0])
		}
		ratios = append(ratios, ratio(took[1], took[0]))
	}
	return append([]spread{baseline}, ratios...), nil
}

// compareSides returns the measurements of the baseline and of the library.
func (b *bench) compareSides(s *fixture, e entryPoint, sh shape) (_ [][]float64, err error) {
	t := &trial{shape: sh, fixture: s, db: s.recommended().db, hand: s.handWritten, items: lineItems(sh.payloadBytes)}
	defer func() { err = errors.Join(err, t.close()) }()
	both, err := e.open(t)
	if err != nil {
		return nil, err
	}
	keysBefore, err := t.countKeys()
	if err != nil {
		return nil, err
	}
	budget := b.size
	budget.rounds = sh.rounds
	budget.limit /= 10 // A fixture has more than 60 comparisons.
	took, err := budget.compare(t.variant(both.baseline), t.variant(both.library))
	if err != nil {
		return nil, err
	}
	keys, err := t.countKeys()
	if err != nil {
		return nil, err
	}
	if claimed := keys - keysBefore; claimed != t.events {
		return nil, fmt.Errorf("invalid results: got %d keys for %d events", claimed, t.events)
	}
	return took, nil
}

// trial is the comparison of one entry point in one shape.
type trial struct {
	shape
	fixture *fixture
	// db has the plugin, and hand does not.
	db   *gorm.DB
	hand handWritten
	// items is the bulk of each payload.
	items []byte
	// events is the number of events so far.
	events   int64
	cleanups []func() error
}

func (t *trial) variant(prepare side) variant {
	count := t.warmUps
	return func() (float64, error) {
		deliveries := make([]func() error, count)
		count = t.perRound
		for i := range deliveries {
			deliveries[i] = prepare(t.newEvent())
		}
		runtime.GC() // Neither side pays for the other's garbage, or for the sender's.
		began := time.Now()
		for _, deliver := range deliveries {
			if err := deliver(); err != nil {
				return 0, err
			}
		}
		return milliseconds(began) / float64(t.perRound), nil
	}
}

// newEvent returns the ID of an event that must claim one key, and create one order per statement.
func (t *trial) newEvent() string {
	t.events++
	t.fixture.placed += t.statements
	return newEvent()
}

// write is the handler of both sides.
func (t *trial) write(db *gorm.DB, event string) error {
	for i := range t.statements {
		if err := placeOrder(db, orderName(event, i)); err != nil {
			return err
		}
	}
	return nil
}

func orderName(event string, statement int) string { return event + "/" + strconv.Itoa(statement) }

func (t *trial) countKeys() (keys int64, err error) {
	err = t.hand.db.Table("idempotency_keys").Count(&keys).Error
	return keys, err
}

func (t *trial) cleanup(stop func() error) { t.cleanups = append(t.cleanups, stop) }

func (t *trial) close() error {
	var err error
	for _, stop := range slices.Backward(t.cleanups) {
		err = errors.Join(err, stop())
	}
	return err
}

// payload returns an order as JSON, with the fields that the providers' presets read.
func (t *trial) payload(event string) []byte {
	head := fmt.Appendf(nil, `{"id":%q,"event_id":%[1]q,"api_app_id":"A1","type":"order.paid","pending_webhooks":1,"data":{"items":[`, event)
	return slices.Concat(head, t.items, []byte("]}}"))
}

// lineItems returns comma-separated JSON objects that fill a payload of about the given size.
func lineItems(payloadBytes int) []byte {
	const envelopeBytes = 256
	var items []byte
	for i := 0; len(items) < payloadBytes-envelopeBytes; i++ {
		items = fmt.Appendf(items, `{"id":%q,"title":"Green tea, \"Sencha\", %d g","quantity":%d,"price":%d.95,"taxable":true,`+
			`"discount":null,"tags":["tea","organic"],"tax":{"rate":0.19,"country":"DE"}},`, newEvent(), 50+i%450, 1+i%9, i%100)
	}
	return items[:len(items)-1]
}
