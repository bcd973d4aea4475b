//go:build !no_inbox

package main

import (
	"bytes"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"sync/atomic"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/webhook"
)

const webhookSecret = "secret"

// useInbox runs a subcommand of the command inbox.
func useInbox(ctx context.Context, c client, command string, args []string) error {
	switch command {
	case "work":
		return workUntilEOF(ctx, c.db)
	case "stripe":
		return useStripe(ctx, c.db, args[0], args[1], args[2:])
	}
	// No retry becomes due by itself during a test.
	app, err := newInboxApp(c.db, inbox.Config{Timeout: time.Hour, Backoff: func(int) time.Duration { return time.Hour }})
	if err != nil {
		return err
	}
	switch command {
	case "add":
		return app.add(args)
	case "notify":
		return app.addNotices(args)
	case "run":
		app.finish = attemptEndings[args[0]]
		return app.inbox.RunOnce(ctx)
	case "dead":
		return app.printDeadLetters(ctx)
	case "retry":
		_, err := app.inbox.Retry(ctx, inbox.Filter{})
		return err
	}
	return fmt.Errorf("unknown inbox command %q", command)
}

// workUntilEOF runs the workers until the standard input is closed. Every third attempt fails after its write.
func workUntilEOF(ctx context.Context, db *gorm.DB) error {
	app, err := newInboxApp(db, inbox.Config{PollInterval: 10 * time.Millisecond, Backoff: func(int) time.Duration { return 0 }})
	if err != nil {
		return err
	}
	app.lineSuffix = fmt.Sprint(" in process ", os.Getpid())
	var attempts atomic.Int64
	app.finish = func() error {
		if fails := attempts.Add(1)%3 == 0; fails {
			return errors.New("out of stock")
		}
		return nil
	}
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		stop()
	}()
	return app.inbox.Run(ctx)
}

// attemptEndings are what a handler can do after its write.
var attemptEndings = map[string]func() error{
	"commit": func() error { return nil },
	"fail":   func() error { return errors.New("out of stock: größe 事件") },
	"reject": func() error { return idempotency.Permanent(errors.New("unknown product: größe 事件")) },
	"mimic":  func() error { return idempotency.Permanent(errors.New("cancelled by an operator")) },
	"block": func() error {
		_, err := io.Copy(io.Discard, os.Stdin)
		return err
	},
}

// inboxApp has handlers of each kind: Handle, HandleExternal and Webhook.
type inboxApp struct {
	db       *gorm.DB
	inbox    *inbox.Inbox
	endpoint http.Handler
	finish   func() error
	// lineSuffix tells apart the processes that share an output.
	lineSuffix string
}

func newInboxApp(db *gorm.DB, config inbox.Config) (*inboxApp, error) {
	in, err := inbox.New(db, config)
	if err != nil {
		return nil, err
	}
	app := &inboxApp{db: db, inbox: in}
	wait := idempotency.WithWait(30 * time.Second) // The server may still be rolling back a killed worker's claim.
	in.Handle("orders", app.handleMessage, wait)
	in.HandleExternal("emails", app.callService, wait)
	in.HandleExternal("notices", sendNotice, wait)
	app.endpoint = in.Webhook(keepingQuery(newSender()), app.handleEvent, wait)
	return app, nil
}

func (app *inboxApp) handleMessage(tx *gorm.DB, message inbox.Message) error {
	return app.attempt(tx, message, describeMessage(message))
}

func (app *inboxApp) callService(_ context.Context, key string, message inbox.Message) (func(*gorm.DB) error, error) {
	return func(tx *gorm.DB) error { return app.attempt(tx, message, describeMessage(message)+", key "+key) }, nil
}

// sendNotice is a call that returns no function. It prints a line.
func sendNotice(_ context.Context, _ string, message inbox.Message) (func(*gorm.DB) error, error) {
	_, err := fmt.Fprintln(os.Stdout, message.ID)
	return nil, err
}

// addNotices uses one transaction, so that workers find a backlog.
func (app *inboxApp) addNotices(ids []string) error {
	return app.db.Transaction(func(tx *gorm.DB) (err error) {
		for _, id := range ids {
			err = errors.Join(err, app.inbox.Add(tx, inbox.Message{Source: "notices", ID: id, Body: []byte(id)}))
		}
		return err
	})
}

func (app *inboxApp) handleEvent(tx *gorm.DB, e webhook.Event) error {
	message, _ := inbox.FromContext(tx.Statement.Context)
	return app.attempt(tx, message, fmt.Sprintf("%s %q: %q %s, %q at %s", e.Source, e.ID, e.Header, summarize(e.Body), e.ProviderID, e.URL))
}

// attempt writes a row, and prints a line with the attempt's number and what the handler has received.
func (app *inboxApp) attempt(tx *gorm.DB, message inbox.Message, received string) error {
	if err := recordEffect(tx, message.Source+" "+message.ID); err != nil {
		return err
	}
	fmt.Fprintf(os.Stdout, "attempt %d of %s%s\n", message.Attempt, received, app.lineSuffix)
	return app.finish()
}

// add stores a message for each handler under each ID. Its content and its ordering key depend only on the ID.
func (app *inboxApp) add(ids []string) error {
	for _, id := range ids {
		header := map[string][]string{"Trace": {id, "a=ü&b; +%"}, "lower-case": {""}}
		body := append(bytes.Repeat(everyByte(), 300), id...) // It exceeds the 64 kB of MySQL's BLOB.
		for _, source := range []string{"orders", "emails"} {
			message := inbox.Message{Source: source, ID: id + " 🎉", Header: header, Body: body}
			if err := app.inbox.Add(app.db, withOrderingKey(message)); err != nil {
				return err
			}
		}
		if err := app.postEvent(id); err != nil {
			return err
		}
	}
	return nil
}

func (app *inboxApp) postEvent(id string) error {
	body := []byte(`{"ref" : "größe\u0041", "after": "` + id + `"}`)
	signature := hmac.New(sha256.New, []byte(webhookSecret))
	signature.Write(body)
	request := httptest.NewRequest(http.MethodPost, "/hooks/a%2Fb?shop=%C3%BC&n=2&n=1", bytes.NewReader(body))
	request.Header.Set("Content-Type", "application/json")
	request.Header.Set("X-Github-Event", "push")
	request.Header.Set("X-Github-Delivery", id)
	request.Header.Set("X-Github-Hook-Id", "4711")
	request.Header.Set("X-Hub-Signature-256", fmt.Sprintf("sha256=%x", signature.Sum(nil)))
	response := httptest.NewRecorder()
	app.endpoint.ServeHTTP(response, request)
	if response.Code != http.StatusOK {
		return fmt.Errorf("%q: status %d: %s", id, response.Code, response.Body)
	}
	return nil
}

func (app *inboxApp) printDeadLetters(ctx context.Context) error {
	letters, err := app.inbox.DeadLetters(ctx, inbox.Filter{}, 100)
	for _, letter := range letters {
		fmt.Fprintf(os.Stdout, "%s, %d attempts from %s to %s: %q\n",
			describeMessage(letter.Message), letter.Attempts, letter.ReceivedAt.UTC(), letter.FailedAt.UTC(), letter.LastError)
	}
	return err
}

func describeMessage(message inbox.Message) string {
	return fmt.Sprintf("%s %q: %q %s", message.Source, message.ID, message.Header, summarize(message.Body))
}
