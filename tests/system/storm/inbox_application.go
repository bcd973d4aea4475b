//go:build unix

package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"os/signal"
	"slices"
	"syscall"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/webhook"
)

const (
	eventSource   = "stripe"
	orderSource   = "order"
	chargeSource  = "charge"
	webhookSecret = "whsec_storm"

	// The poison event needs about maxAttempts times attemptTimeout to become a dead letter.
	maxAttempts    = 12
	attemptTimeout = 2 * time.Second
	// shutdownTimeout lets most handlers finish, and cancels slow ones and hanging calls.
	shutdownTimeout = 200 * time.Millisecond
	// failingAttempts is the number of a message's attempts that may fail on purpose. The rest are left to the other
	// faults, so that bad luck does not make a dead letter of a healthy event.
	failingAttempts = 4
)

// shop is the service under test in the inbox mode. For each event, it records a purchase and adds a charge to its
// outbox. For each charge, it calls the bank and records a receipt. It does the same for each payout, at a bank
// that hangs.
type shop struct {
	*application

	inbox          *inbox.Inbox
	bankURL        string
	hangingBankURL string
}

// runPatientWorker runs a worker process whose attempts never time out, without the faults that would leave a message
// reserved.
func runPatientWorker(target *database, dsn, bug, bankURL, hangingBankURL string) error {
	const harmlessFault = "handler is slow"
	healthy := *target
	healthy.idleStatement = `SELECT 1`
	healthy.handlerFaults = map[string]step{harmlessFault: handlerFaults[harmlessFault]}
	app, err := newApplication(&healthy, dsn, bug)
	if err != nil {
		return err
	}
	pool, err := app.db.DB()
	if err != nil {
		return err
	}
	pool.SetMaxOpenConns(20) // A bug that takes a second connection must show in the results, instead of blocking forever.
	return runShop(app, bankURL, hangingBankURL, time.Hour)
}

// runInboxWorker runs a worker process of the inbox mode.
func runInboxWorker(target *database, dsn, bug, bankURL, hangingBankURL string) error {
	app, err := newApplication(target, dsn, bug)
	if err != nil {
		return err
	}
	return runShop(app, bankURL, hangingBankURL, attemptTimeout)
}

func runShop(app *application, bankURL, hangingBankURL string, timeout time.Duration) error {
	pool, err := app.db.DB()
	if err != nil {
		return err
	}
	if keepsSharing := rand.IntN(2) == 0; keepsSharing { // Workers stop sharing statements if their pool keeps reconnecting.
		pool.SetMaxIdleConns(16)
	}
	in, err := inbox.New(app.db, inbox.Config{
		MaxAttempts:     maxAttempts,
		Backoff:         func(attempt int) time.Duration { return time.Duration(attempt*attempt) * 10 * time.Millisecond },
		Timeout:         timeout,
		ShutdownTimeout: shutdownTimeout,
		PollInterval:    100 * time.Millisecond,
	})
	if err != nil {
		return err
	}
	s := &shop{application: app, inbox: in, bankURL: bankURL, hangingBankURL: hangingBankURL}
	in.HandleExternal(chargeSource, s.charge)
	for number := range payoutSources {
		in.HandleExternal(payoutSource(number), s.payOut)
	}
	in.Handle(orderSource, func(tx *gorm.DB, m inbox.Message) error { return s.purchase(tx, webhook.Event{ID: m.ID}) })
	s.handleChanges()
	endpoint := in.Webhook(webhook.Stripe(webhookSecret), s.purchase)
	running, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	return app.serve(endpoint, func() { s.work(running) })
}

// work processes messages until ctx is done, and then ends the process.
func (s *shop) work(ctx context.Context) {
	err := s.inbox.Run(ctx)
	if ctx.Err() == nil {
		sendReport(violationReport, fmt.Sprint("Run returned before its context was done: ", err))
	}
	_ = killSelf() // The supervisor reports any other exit.
}

// purchase handles an event. Each run has its own token, so the checker can tell which run's outbox message was sent.
func (s *shop) purchase(tx *gorm.DB, event webhook.Event) error {
	token := fmt.Sprint(rand.Uint64())
	outside := s.db.WithContext(idempotency.WithoutScope(tx.Statement.Context))
	purchases := tx
	outbox := tx
	switch s.bug {
	case "other connection":
		purchases = outside
	case "outbox on other connection":
		outbox = outside
	}

	if err := purchases.Exec(`INSERT INTO purchases VALUES (?, ?)`, event.ID, token).Error; err != nil {
		return err
	}
	if err := readAccount(1)(tx); err != nil {
		return err
	}
	if err := s.inbox.Add(outbox, inbox.Message{Source: chargeSource, ID: event.ID, Body: []byte(token)}); err != nil {
		return err
	}
	if event.ID == poisonEvent {
		fmt.Println("killed by the poison event")
		_ = killSelf()
		select {} // The signal is asynchronous, and the handler must not return.
	}
	account := 1 + rand.IntN(s.database.accounts)
	if err := tx.Exec(`UPDATE accounts SET total = total + 1 WHERE id = ?`, account).Error; err != nil {
		return err
	}
	if err := readAccount(account)(tx); err != nil { // The inbox deletes the message next.
		return err
	}
	return s.failSometimes(tx)
}

// charge handles an outbox message.
func (s *shop) charge(ctx context.Context, key string, m inbox.Message) (func(*gorm.DB) error, error) {
	return s.callBank(ctx, s.bankURL, key, m)
}

// payOut handles a message for the hanging bank.
func (s *shop) payOut(ctx context.Context, key string, m inbox.Message) (func(*gorm.DB) error, error) {
	return s.callBank(ctx, fmt.Sprint(s.hangingBankURL, "?attempt=", m.Attempt), key, m)
}

func (s *shop) callBank(ctx context.Context, url, key string, m inbox.Message) (func(*gorm.DB) error, error) {
	if s.bug == "key per attempt" {
		key += fmt.Sprint(m.Attempt)
	}
	token, err := requestCharge(ctx, url, chargeRequest{Key: key, Event: m.ID, Token: string(m.Body)})
	if err != nil {
		return nil, err
	}
	return func(tx *gorm.DB) error {
		if err := tx.Exec(`INSERT INTO receipts VALUES (?, ?)`, m.ID, token).Error; err != nil {
			return err
		}
		return s.failSometimes(tx)
	}, nil
}

// failSometimes follows a handler's writes. It fails a third of the runs, and injects a handler fault into a few more.
func (s *shop) failSometimes(tx *gorm.DB) error {
	fmt.Println(completeRun)
	m, ok := inbox.FromContext(tx.Statement.Context)
	if !ok {
		sendReport(violationReport, "the context of a handler has no message")
	}
	if m.Attempt > failingAttempts {
		return nil
	}
	switch chance := rand.IntN(300); {
	case chance < 90:
		fmt.Println(failedRun)
		return errors.New("the handler failed")
	case chance < 100:
		fmt.Println(failedRun)
		panic(http.ErrAbortHandler)
	case chance < 102:
		names := slices.Sorted(maps.Keys(s.database.handlerFaults))
		name := names[rand.IntN(len(names))]
		fmt.Println(name)
		return s.database.handlerFaults[name](tx)
	}
	return nil
}

// A worker prints these lines, and they are counted like faults.
const (
	completeRun = "handler made its writes"
	failedRun   = "handler failed after its writes"
)
