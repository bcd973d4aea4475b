package demo

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/http"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/webhook"
)

const (
	source         = "demo"
	idHeader       = "Webhook-Id"
	replayedHeader = "Idempotent-Replayed"
	maxBody        = 1 << 20

	// receiverWait is how long a delivery waits for another one of its event. It is shorter than the library's
	// default, so that the demo's slow handler makes some deliveries give up.
	receiverWait = time.Second
)

// Order and Payment are the effect of an event: one row of each. They have no unique key on the event: nothing but the
// library keeps an effect from happening twice.
type Order struct {
	ID        int64
	EventID   string
	CreatedAt time.Time
}

// Payment pays for an Order.
type Payment struct {
	ID      int64
	EventID string
	OrderID int64
}

// receive starts the application of the demo. It listens on loopback, because it checks no signatures.
func (s *storm) receive(db *database, listen string) (*http.Server, error) {
	err := db.orm.Use(idempotency.New(idempotency.Config{
		Table: db.schema + "." + keysTable, Wait: receiverWait, Observe: s.observe,
	}))
	if err != nil {
		return nil, err
	}
	address, err := net.ResolveTCPAddr("tcp", cmp.Or(listen, "127.0.0.1:0"))
	if err == nil && !address.IP.IsLoopback() {
		err = errors.New("want a loopback address, such as 127.0.0.1:8080")
	}
	if err != nil {
		return nil, fmt.Errorf("--listen: %w", err)
	}
	listener, err := net.ListenTCP("tcp", address)
	if err != nil {
		return nil, err
	}
	s.url = "http://" + listener.Addr().String()
	events := map[string]*Event{}
	for _, e := range s.events {
		events[e.ID] = e
	}
	server := &http.Server{ReadHeaderTimeout: 10 * time.Second, Handler: numbered(handler(db.orm, events))}
	go func() { _ = server.Serve(listener) }()
	return server, nil
}

// handler serves a sender that signs nothing: it is on loopback.
func handler(db *gorm.DB, events map[string]*Event) http.Handler {
	sender := webhook.Sender{Source: source, ID: webhook.HeaderID(idHeader), Verify: func(http.Header, []byte) error { return nil }}
	return webhook.Handler(db, sender, func(tx *gorm.DB, event webhook.Event) error { return record(tx, event.ID, events[event.ID]) })
}

// record is the effect. The answer has the order's number and time, so that a second run could not give the same
// answer. An event that comes from curl is nil.
func record(tx *gorm.DB, id string, e *Event) error {
	order := Order{EventID: id}
	if err := tx.Create(&order).Error; err != nil {
		return err
	}
	if err := tx.Create(&Payment{EventID: id, OrderID: order.ID}).Error; err != nil {
		return err
	}
	ctx := tx.Statement.Context
	if err := pause(ctx, 20*time.Millisecond); err != nil { // what a handler's own work may take
		return err
	}
	if e != nil && e.firstRun != nil && e.runs.Add(1) == 1 {
		if err := e.firstRun(ctx); err != nil {
			return err
		}
	}
	return idempotency.Respond(tx, http.StatusCreated, map[string]any{"order": order.ID, "at": order.CreatedAt})
}
