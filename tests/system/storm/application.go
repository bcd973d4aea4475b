//go:build unix

package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"os"
	"regexp"
	"strings"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
)

// delivery is the request that a sender posts.
type delivery struct {
	// Event consists of the source, a hyphen and a number.
	Event string
	Body  string
	// Pattern is the key in writePatterns that specifies how the handler writes.
	Pattern string
	// HandlerFault names a fault to inject into the handler, or is empty.
	HandlerFault string
}

// These are the sources. Keys of the short-lived source expire and are swept during the run.
const (
	longLived      = "lasting"
	shortLived     = "brief"
	shortRetention = 3 * time.Second
)

// reply is the response that a sender receives.
type reply struct {
	Outcome string // Outcome is one of the constants below.
	Result  *idempotency.Result
}

const (
	executed = "executed"
	replayed = "replayed"
	rejected = "rejected" // The payload differs from the stored one.
	failed   = "failed"   // Nothing was written.
	unknown  = "unknown"  // This includes deliveries that got no response.
)

// application is the service under test, which uses the library.
type application struct {
	database *database
	db       *gorm.DB
	bug      string // This names a planted bug, or is empty.

	// callerDB begins the transactions that a delivery joins.
	callerDB *gorm.DB
}

// runWorker runs a worker process.
func runWorker(target *database, dsn, bug string) error {
	app, err := newApplication(target, dsn, bug)
	if err != nil {
		return err
	}
	if target.callerParameters != "" {
		caller, err := newApplication(target, withParameters(dsn, target.callerParameters), bug)
		if err != nil {
			return err
		}
		app.callerDB = caller.db
	}
	return app.serve(app,
		func() { repeat(400*time.Millisecond, app.deliverOrdered) },
		func() { repeat(400*time.Millisecond, app.shareWorker) },
	)
}

// serve runs an endpoint, a sweeper and the given tasks until standard input is closed. It prints the endpoint's
// address, followed by each fault that the handlers encounter and the reports in reports.go.
func (a *application) serve(endpoint http.Handler, tasks ...func()) error {
	pool, err := a.db.DB()
	if err != nil {
		return err
	}
	sweeper, err := idempotency.NewSweeper(a.db, idempotency.SweeperConfig{Interval: 500 * time.Millisecond})
	if err != nil {
		return err
	}
	go func() { _ = sweeper.Run(context.Background()) }()
	var settings string
	if err := withRetry(func() error { return pool.QueryRow(a.database.settings).Scan(&settings) }); err != nil {
		return err
	}
	fmt.Println(httptest.NewServer(endpoint).URL)
	for _, task := range tasks {
		go task()
	}
	go repeat(2*time.Second, func() {
		if _, err := pool.Exec(a.database.idleStatement); err == nil {
			fmt.Println(a.database.idleStatement)
		}
	})
	go repeat(50*time.Millisecond, func() { a.checkSettings(pool, settings) })
	_, err = io.Copy(io.Discard, os.Stdin)
	return err
}

// newApplication connects with a random driver, transaction timeout and pool size, and registers the plugin.
func newApplication(target *database, dsn, bug string) (*application, error) {
	timeouts := []time.Duration{0, 600 * time.Millisecond}
	var db *gorm.DB
	// Opening can fail during a fault, because some drivers query the server's version.
	err := withRetry(func() (err error) {
		open := target.drivers[rand.IntN(len(target.drivers))]
		db, err = gorm.Open(open(dsn), &gorm.Config{
			Logger:                    logger.Discard,
			DisableAutomaticPing:      true,
			DefaultTransactionTimeout: timeouts[rand.IntN(len(timeouts))],
		})
		return err
	})
	if err != nil {
		return nil, err
	}
	pool, err := db.DB()
	if err != nil {
		return nil, err
	}
	if !strings.HasSuffix(bug, "other connection") { // With those bugs, a handler would deadlock on a small pool.
		pool.SetMaxOpenConns(1 + rand.IntN(8)) // The pool is sometimes exhausted.
	}
	retention := shortRetention
	if bug == "early sweep" {
		retention /= 3
	}
	var isolation sql.IsolationLevel
	if db.Name() == "mysql" {
		isolation = sql.LevelReadCommitted
	}
	err = db.Use(idempotency.New(idempotency.Config{
		Isolation: isolation,
		Wait:      300 * time.Millisecond,
		Sources:   map[string]idempotency.SourceConfig{shortLived: {Retention: retention}},
		Observe:   reportOrdered,
	}))
	if err != nil {
		return nil, err
	}
	return &application{database: target, db: db, bug: bug, callerDB: db}, nil
}

func repeat(pause time.Duration, do func()) {
	for {
		time.Sleep(pause)
		do()
	}
}

// contentionErrors matches the errors that contention between handlers causes, as opposed to injected ones.
var contentionErrors = regexp.MustCompile(`deadlock detected|could not serialize access|lock timeout|context deadline exceeded|` +
	`Deadlock found|Lock wait timeout|database is locked`)

// ServeHTTP handles a delivery.
func (a *application) ServeHTTP(response http.ResponseWriter, request *http.Request) {
	var d delivery
	if err := json.NewDecoder(request.Body).Decode(&d); err != nil {
		return // The sender has disconnected.
	}
	result, err := a.deliver(request.Context(), d, func(early *idempotency.Result) {
		_ = json.NewEncoder(response).Encode(reply{Outcome: executed, Result: early})
		_ = http.NewResponseController(response).Flush()
	})
	if err == nil && result.Body == nil {
		result, err = a.batchResponse(request.Context(), d.Event, result.Replayed)
	}
	if kind := contentionErrors.FindString(fmt.Sprint(err)); kind != "" {
		fmt.Println(kind)
	}
	_ = json.NewEncoder(response).Encode(reply{Outcome: outcomeOf(result, err), Result: result})
}

func outcomeOf(result *idempotency.Result, err error) string {
	switch {
	case errors.Is(err, idempotency.ErrDigestMismatch):
		return rejected
	case errors.Is(err, idempotency.ErrOutcomeUnknown):
		return unknown
	case err != nil:
		return failed
	case result.Replayed:
		return replayed
	default:
		return executed
	}
}

// deliver calls the library. If a bug is planted, it uses the library incorrectly.
func (a *application) deliver(ctx context.Context, d delivery, respondEarly func(*idempotency.Result)) (*idempotency.Result, error) {
	db := a.db.WithContext(ctx)
	body := []byte(d.Body)
	token := fmt.Sprint(rand.Uint64())
	source, _, _ := strings.Cut(d.Event, "-")
	response := &idempotency.Result{Status: http.StatusCreated, Header: http.Header{"Token": {token}}, Body: []byte(token)}
	write := func(tx *gorm.DB) error { return a.write(tx, d, token) }
	respond := func(tx *gorm.DB) error {
		return idempotency.RespondRaw(tx, response.Status, response.Header, response.Body)
	}
	handler := func(tx *gorm.DB) error {
		if a.bug == "early answer" {
			respondEarly(response)
		}
		if err := write(tx); err != nil {
			return err
		}
		return respond(tx)
	}
	switch a.bug {
	case "digest ignored":
		body = nil
	case "claim first":
		result, err := idempotency.Do(db, source, d.Event, body, respond)
		if err == nil && !result.Replayed {
			err = db.Transaction(write)
		}
		return result, err
	}

	switch d.Pattern {
	case "batch":
		return a.deliverBatch(db, source, d, body)
	case "serializable":
		return idempotency.Do(db, source, d.Event, body, handler, idempotency.WithTxOptions(&sql.TxOptions{Isolation: sql.LevelSerializable}))
	case "before":
		return idempotency.Do(db, source, d.Event, body, handler, idempotency.WithBefore(func(context.Context, string) error {
			time.Sleep(rand.N(5 * time.Millisecond)) // Another process may claim the key in the meantime.
			return nil
		}))
	case "joined", "joined, commits anyway":
		// After a failed COMMIT by the caller, SQLite's driver leaves the transaction open.
		if d.HandlerFault == commitFails {
			d.HandlerFault = ""
		}
		return a.deliverJoined(a.callerDB.WithContext(ctx), d.Pattern, func(tx *gorm.DB) (*idempotency.Result, error) {
			return idempotency.Do(tx, source, d.Event, body, handler)
		})
	}
	return idempotency.Do(db, source, d.Event, body, handler)
}

// deliverJoined calls do inside a transaction. If do fails, the pattern "joined" rolls back, and the pattern "joined,
// commits anyway" commits.
func (a *application) deliverJoined(db *gorm.DB, pattern string, do func(*gorm.DB) (*idempotency.Result, error)) (*idempotency.Result, error) {
	var result *idempotency.Result
	var doErr error
	txErr := db.Transaction(func(tx *gorm.DB) error {
		if a.bug == "setting not restored" {
			tx.Exec(a.database.changeSetting)
		}
		result, doErr = do(tx)
		if pattern == "joined" {
			return doErr
		}
		return nil
	})
	commitFailed := txErr != nil && result != nil
	if commitFailed {
		return result, errors.Join(idempotency.ErrOutcomeUnknown, txErr)
	}
	return result, errors.Join(doErr, txErr)
}

// deliverBatch delivers an event together with others that are only ever delivered in batches.
func (a *application) deliverBatch(db *gorm.DB, source string, d delivery, body []byte) (*idempotency.Result, error) {
	events := []idempotency.Event{{ID: d.Event, Body: body}}
	for range 5 {
		events = append(events, idempotency.Event{ID: fmt.Sprint(source, "-together-", rand.IntN(300))})
	}
	results, _ := idempotency.DoBatch(db, source, events, func(tx *gorm.DB, fresh []idempotency.Event) error {
		for _, event := range fresh {
			member := delivery{Event: event.ID, Pattern: d.Pattern}
			if event.ID == d.Event {
				member = d
			}
			if err := a.write(tx, member, fmt.Sprint(rand.Uint64())); err != nil {
				return err
			}
		}
		return nil
	})
	return &idempotency.Result{Replayed: results[0].Replayed}, results[0].Err
}

// batchResponse builds the response for an event that was processed in a batch, and therefore has no stored response.
func (a *application) batchResponse(ctx context.Context, event string, replayed bool) (*idempotency.Result, error) {
	var token string
	err := a.db.WithContext(ctx).Raw(`SELECT token FROM orders WHERE event = ? ORDER BY id DESC LIMIT 1`, event).Row().Scan(&token)
	if err != nil {
		return nil, errors.Join(idempotency.ErrOutcomeUnknown, err)
	}
	return &idempotency.Result{Replayed: replayed, Status: http.StatusCreated, Header: http.Header{"Token": {token}}, Body: []byte(token)}, nil
}
