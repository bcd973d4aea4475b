package demo

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"strings"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// The demo's last part: a provider sends each event only once, a bug in the handler turns some of them into dead letters,
// and a retry processes those after the fix.

const (
	billingSource = "billing"
	billingEvents = 12

	// quotedEvery is how often the provider sends the amount as a string, which the first handler does not expect.
	quotedEvery = 3

	billingAttempts = 3

	recoveryTimeout = time.Minute
)

// Invoice is the row that processing a billing event creates. It has no unique constraint on the event ID either.
type Invoice struct {
	ID      int64
	EventID string
	Amount  int64
}

// handleWithBug fails if the amount is a string.
func handleWithBug(tx *gorm.DB, event webhook.Event) error {
	var payload struct {
		Amount int64 `json:"amount"`
	}
	if err := json.Unmarshal(event.Body, &payload); err != nil {
		return err
	}
	return tx.Create(&Invoice{EventID: event.ID, Amount: payload.Amount}).Error
}

// handleFixed accepts the amount as a number or a string.
func handleFixed(tx *gorm.DB, event webhook.Event) error {
	var payload struct {
		Amount json.Number `json:"amount"`
	}
	if err := json.Unmarshal(event.Body, &payload); err != nil {
		return err
	}
	amount, err := payload.Amount.Int64()
	if err != nil {
		return err
	}
	return tx.Create(&Invoice{EventID: event.ID, Amount: amount}).Error
}

// Recovery is the result of the demo's last part.
type Recovery struct {
	// Events is the number of events, each of which was sent once and acknowledged.
	Events int `json:"events"`
	// Error is the last error of the first dead letter.
	Error     string  `json:"error"`
	BeforeFix Billing `json:"before_fix"`
	Retried   int64   `json:"retried"`
	AfterFix  Billing `json:"after_fix"`
}

// Billing is the state of the database, once the workers have nothing left to do.
type Billing struct {
	Invoices int64 `json:"invoices"`
	// Invoiced is the number of events that have an invoice.
	Invoiced    int64 `json:"invoiced_events"`
	DeadLetters int64 `json:"dead_letters"`
}

func (b Billing) String() string {
	return fmt.Sprintf("%s for %s, and %s",
		countOf(int(b.Invoices), "invoice"), countOf(int(b.Invoiced), "event"), countOf(int(b.DeadLetters), "dead letter"))
}

// problems lists the ways in which the recovery has violated the exactly-once guarantee.
func (r Recovery) problems() []string {
	want := Billing{Invoices: int64(r.Events), Invoiced: int64(r.Events)}
	if r.AfterFix == want {
		return nil
	}
	return []string{fmt.Sprintf("the retry left %v", r.AfterFix)}
}

// recoverySection is formatted with the number of events, the number of attempts, the error, the state before the fix,
// the source, the retried dead letters and the state after the fix.
const recoverySection = `
4. Recover from a bug, with a provider that never retries

   Receive   %d events, each sent once. The inbox stores them and returns 200.
   Bug       Some have their amount as a string, and fail all %d attempts:
             %.67s
   Found     %v
   Fix       Deploy a handler that accepts strings.
   Retry     %s, as with: idempotency retry --source %s
   Found     %v

`

func (r Recovery) String() string {
	failure, _, _ := strings.Cut(r.Error, " of type") // The whole error would not fit on a line.
	return fmt.Sprintf(recoverySection, r.Events, billingAttempts, failure, r.BeforeFix,
		countOf(int(r.Retried), "dead letter"), billingSource, r.AfterFix)
}

// runRecovery deploys the handler with the bug, sends the events, deploys fixed, and retries the dead letters. db must
// have the plugin.
func runRecovery(ctx context.Context, db *gorm.DB, fixed billingHandler) (Recovery, error) {
	ctx, cancel := context.WithTimeout(ctx, recoveryTimeout)
	defer cancel()
	recovery := Recovery{Events: billingEvents}
	first, err := deploy(db, handleWithBug)
	if err != nil {
		return Recovery{}, err
	}
	if err := first.receiveEvents(ctx); err != nil {
		return Recovery{}, err
	}
	recovery.BeforeFix, err = first.drain(ctx)
	if err != nil {
		return Recovery{}, err
	}
	selection := inbox.Filter{Source: billingSource}
	letters, err := first.inbox.DeadLetters(ctx, selection, 1)
	if err != nil {
		return Recovery{}, err
	}
	if len(letters) > 0 {
		recovery.Error = letters[0].LastError
	}

	second, err := deploy(db, fixed)
	if err != nil {
		return Recovery{}, err
	}
	recovery.Retried, err = second.inbox.Retry(ctx, selection)
	if err != nil {
		return Recovery{}, err
	}
	recovery.AfterFix, err = second.drain(ctx)
	return recovery, err
}

type billingHandler func(tx *gorm.DB, event webhook.Event) error

// deployment is one version of the application that receives the billing events.
type deployment struct {
	db       *gorm.DB
	inbox    *inbox.Inbox
	endpoint http.Handler
}

func deploy(db *gorm.DB, handle billingHandler) (deployment, error) {
	noDelay := func(int) time.Duration { return 0 } // By default, the attempts take days.
	in, err := inbox.New(db, inbox.Config{MaxAttempts: billingAttempts, Backoff: noDelay})
	if err != nil {
		return deployment{}, err
	}
	return deployment{db: db, inbox: in, endpoint: in.Webhook(unsignedSender(billingSource), handle)}, nil
}

// receiveEvents serves the endpoint on loopback, while the provider sends each event once.
func (d deployment) receiveEvents(ctx context.Context) error {
	listener, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		return err
	}
	server := serve(listener, d.endpoint)
	defer func() { _ = server.Close() }()

	for n := 1; n <= billingEvents; n++ {
		body := fmt.Sprintf(`{"amount":%d}`, n*100)
		if n%quotedEvery == 0 {
			body = fmt.Sprintf(`{"amount":"%d"}`, n*100)
		}
		request, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+listener.Addr().String(), strings.NewReader(body))
		if err != nil {
			return err
		}
		id := fmt.Sprint("inv_", n)
		request.Header.Set(idHeader, id)
		if got := roundTrip(request); got.status != http.StatusOK {
			return fmt.Errorf("the inbox did not store event %s: the response had status %d", id, got.status)
		}
	}
	return nil
}

// drain runs the inbox's worker until no message is pending, and counts the result.
func (d deployment) drain(ctx context.Context) (Billing, error) {
	for {
		if err := d.inbox.RunOnce(ctx); err != nil {
			return Billing{}, err
		}
		stats, err := d.inbox.Stats(ctx)
		if err != nil {
			return Billing{}, err
		}
		if stats.Pending == 0 {
			state := Billing{DeadLetters: stats.Dead}
			const counts = "count(*), count(DISTINCT event_id)"
			err := d.db.WithContext(ctx).Model(&Invoice{}).Select(counts).Row().Scan(&state.Invoices, &state.Invoiced)
			return state, err
		}
		if err := sleep(ctx, backoff); err != nil {
			return Billing{}, err
		}
	}
}
