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
	"slices"
	"strings"
	"sync"
	"syscall"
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
	Way string
	// HandlerFault names a fault to inject into the handler, or is empty.
	Trouble string
}

// These are the sources. Keys of the short-lived source expire and are swept during the run.
const (
	lasting        = "lasting"
	brief          = "brief"
	briefRetention = 3 * time.Second
)

// reply is the response that a sender receives.
type reply struct {
	Outcome string // Outcome is one of the constants below.
	Result  *idempotency.Result
}

const (
	executed = "executed"
	replayed = "replayed"
	refused  = "refused" // The payload differs from the stored one.
	failed   = "failed"  // Nothing was written.
	unknown  = "unknown" // This includes deliveries that got no response.
)

// application is the service under test, which uses the library.
type application struct {
	on  *database
	db  *gorm.DB
	bug string // bug names a planted bug, or is empty.
}

// runWorker runs a worker process until its standard input is closed. It prints its address, followed by each fault
// that its handlers encounter and the reports in reports.go.
func work(on *database, dsn, bug string) error {
	var db *gorm.DB
	err := patiently(func() (err error) { // Some drivers query the server's version.
		db, err = gorm.Open(on.drivers[rand.IntN(len(on.drivers))](dsn), &gorm.Config{
			Logger: logger.Discard, DisableAutomaticPing: true, DefaultTransactionTimeout: []time.Duration{0, 600 * time.Millisecond}[rand.IntN(2)],
		})
		return err
	})
	if err != nil {
		return err
	}
	pool, err := db.DB()
	if err != nil {
		return err
	}
	if bug != "other connection" { // With that bug, a handler would deadlock on a small pool.
		pool.SetMaxOpenConns(1 + rand.IntN(8)) // The pool is sometimes exhausted.
	}
	retention := briefRetention
	if bug == "early sweep" {
		retention /= 3
	}
	registered := db.Use(idempotency.New(idempotency.Config{
		Wait: 300 * time.Millisecond, Sources: map[string]idempotency.SourceConfig{brief: {Retention: retention}},
		Observe: reportOrdered,
	}))
	sweeper, err := idempotency.NewSweeper(db, idempotency.SweeperConfig{Interval: 500 * time.Millisecond})
	if err := errors.Join(registered, err); err != nil {
		return err
	}
	go func() { _ = sweeper.Run(context.Background()) }()
	app := &application{on, db, bug}
	var settings string
	if err := patiently(func() error { return pool.QueryRow(on.settings).Scan(&settings) }); err != nil {
		return err
	}
	fmt.Println(httptest.NewServer(app).URL)
	go repeat(400*time.Millisecond, app.deliverOrdered)
	go repeat(400*time.Millisecond, app.shareWorker)
	go repeat(2*time.Second, func() {
		if _, err := pool.Exec(on.chore); err == nil {
			fmt.Println(on.chore)
		}
	})
	go repeat(50*time.Millisecond, func() { app.checkSettings(pool, settings) })
	_, err = io.Copy(io.Discard, os.Stdin)
	return err
}

func repeat(pause time.Duration, do func()) {
	for {
		time.Sleep(pause)
		do()
	}
}

// contentionErrors matches the errors that are not injected, but caused by contention between handlers.
var met = regexp.MustCompile(`deadlock detected|could not serialize access|lock timeout|context deadline exceeded|` +
	`Deadlock found|Lock wait timeout|database is locked`)

// ServeHTTP handles a delivery.
func (a *application) ServeHTTP(response http.ResponseWriter, request *http.Request) {
	var d delivery
	if err := json.NewDecoder(request.Body).Decode(&d); err != nil {
		return // The sender has disconnected.
	}
	result, err := a.deliver(request.Context(), d, func(early *idempotency.Result) {
		_ = json.NewEncoder(response).Encode(reply{executed, early})
		_ = http.NewResponseController(response).Flush()
	})
	if err == nil && result.Body == nil {
		result, err = a.answer(request.Context(), d.Event, result.Replayed)
	}
	if kind := met.FindString(fmt.Sprint(err)); kind != "" {
		fmt.Println(kind)
	}
	outcome := executed
	switch {
	case errors.Is(err, idempotency.ErrDigestMismatch):
		outcome = refused
	case errors.Is(err, idempotency.ErrOutcomeUnknown):
		outcome = unknown
	case err != nil:
		outcome = failed
	case result.Replayed:
		outcome = replayed
	}
	_ = json.NewEncoder(response).Encode(reply{outcome, result})
}

// deliver calls the library. If a bug is planted, it uses the library incorrectly.
func (a *application) deliver(ctx context.Context, d delivery, early func(*idempotency.Result)) (result *idempotency.Result, err error) {
	db, body, token := a.db.WithContext(ctx), []byte(d.Body), fmt.Sprint(rand.Uint64())
	source, _, _ := strings.Cut(d.Event, "-")
	answer := &idempotency.Result{Status: http.StatusCreated, Header: http.Header{"Token": {token}}, Body: []byte(token)}
	write := func(tx *gorm.DB) error { return a.write(tx, d, token) }
	respond := func(tx *gorm.DB) error { return idempotency.RespondRaw(tx, answer.Status, answer.Header, answer.Body) }
	handler := func(tx *gorm.DB) error {
		if a.bug == "early answer" {
			early(answer)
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

	switch d.Way {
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
		if d.Trouble == commitFails {
			d.Trouble = ""
		}
		ended := db.Transaction(func(tx *gorm.DB) error {
			if a.bug == "setting not restored" {
				tx.Exec(a.on.changeSetting)
			}
			if result, err = idempotency.Do(tx, source, d.Event, body, handler); d.Way == "joined" {
				return err
			}
			return nil
		})
		if ended != nil && result != nil { // The caller's COMMIT failed.
			err = idempotency.ErrOutcomeUnknown
		}
		return result, errors.Join(err, ended)
	}
	return idempotency.Do(db, source, d.Event, body, handler)
}

// deliverBatch delivers an event together with others that are only ever delivered in batches.
func (a *application) deliverBatch(db *gorm.DB, source string, d delivery, body []byte) (*idempotency.Result, error) {
	events := []idempotency.Event{{ID: d.Event, Body: body}}
	for range 5 {
		events = append(events, idempotency.Event{ID: fmt.Sprint(source, "-together-", rand.IntN(300))})
	}
	results, _ := idempotency.DoBatch(db, source, events, func(tx *gorm.DB, fresh []idempotency.Event) error {
		for _, event := range fresh {
			one := delivery{Event: event.ID, Way: d.Way}
			if event.ID == d.Event {
				one = d
			}
			if err := a.write(tx, one, fmt.Sprint(rand.Uint64())); err != nil {
				return err
			}
		}
		return nil
	})
	return &idempotency.Result{Replayed: results[0].Replayed}, results[0].Err
}

// batchResponse builds the response for an event that was processed in a batch, and therefore has no stored response.
func (a *application) answer(ctx context.Context, event string, replayed bool) (*idempotency.Result, error) {
	var token string
	err := a.db.WithContext(ctx).Raw(`SELECT token FROM orders WHERE event = ? ORDER BY id DESC LIMIT 1`, event).Row().Scan(&token)
	if err != nil {
		return nil, errors.Join(idempotency.ErrOutcomeUnknown, err)
	}
	return &idempotency.Result{Replayed: replayed, Status: http.StatusCreated, Header: http.Header{"Token": {token}}, Body: []byte(token)}, nil
}

// step is one write of a handler, on the handle that it is given.
type step func(*gorm.DB) error

// statement returns a step that executes SQL. It ignores half of all MySQL deadlock errors, after which the transaction
// has been rolled back but the connection remains usable.
func statement(sql string, args ...any) step {
	return func(db *gorm.DB) error {
		err := db.Exec(sql, args...).Error
		if err != nil && strings.HasPrefix(err.Error(), "Error 1213") && rand.IntN(2) == 0 {
			fmt.Println("deadlock swallowed")
			return nil
		}
		return err
	}
}

// write processes an event: it inserts a row into each of three tables, and increments the totals of two accounts. A
// handler fault is injected at a random position after the first write.
func (a *application) write(tx *gorm.DB, d delivery, token string) error {
	account := rand.Perm(a.on.accounts)
	steps := []step{
		statement(`INSERT INTO orders (event, body, token) VALUES (?, ?, ?)`, d.Event, d.Body, token),
		statement(`INSERT INTO payments (event) VALUES (?)`, d.Event),
		statement(`UPDATE accounts SET total = total + 1 WHERE id = ?`, 1+account[0]),
		statement(`UPDATE accounts SET total = total + 1 WHERE id = ?`, 1+account[1]),
		func(db *gorm.DB) error {
			if a.bug == "other connection" {
				db = a.db.WithContext(idempotency.WithoutScope(tx.Statement.Context))
			}
			return db.Exec(`INSERT INTO shipments (event) VALUES (?)`, d.Event).Error
		},
	}
	if d.Trouble != "" {
		steps = slices.Insert(steps, 1+rand.IntN(len(steps)), func(db *gorm.DB) error {
			fmt.Println(d.Trouble)
			return a.on.troubles[d.Trouble](db)
		})
	}
	return ways[d.Way](a.db, tx, steps)
}

func each(db *gorm.DB, steps []step) error {
	for _, step := range steps {
		if err := step(db); err != nil {
			return err
		}
	}
	return nil
}

func throughTx(_, tx *gorm.DB, steps []step) error { return each(tx, steps) }

// writePatterns are the ways in which applications write; see docs/existing-apps.md. db is the application's handle.
var ways = map[string]func(db, tx *gorm.DB, steps []step) error{
	"tx":                     throughTx,
	"batch":                  throughTx,
	"joined":                 throughTx,
	"joined, commits anyway": throughTx,
	"before":                 throughTx,
	"serializable":           throughTx,
	"a global handle":        func(db, _ *gorm.DB, steps []step) error { return each(db, steps) },
	"the context":            func(db, tx *gorm.DB, steps []step) error { return each(db.WithContext(tx.Statement.Context), steps) },
	"log and go on": func(db, tx *gorm.DB, steps []step) error {
		return each(db.WithContext(tx.Statement.Context), slices.Insert(steps, 2, dropped(failing)))
	},
	"own transactions": func(db, tx *gorm.DB, steps []step) error {
		db = db.WithContext(tx.Statement.Context)
		undone := db.Begin()
		_ = each(undone, steps[:1])
		undone.Rollback()
		return db.Transaction(func(own *gorm.DB) error { return each(own, steps) })
	},
	"goroutines": func(db, tx *gorm.DB, steps []step) error {
		var group sync.WaitGroup
		errs := make([]error, len(steps))
		for i, step := range steps {
			group.Go(func() {
				defer func() {
					if panicked := recover(); panicked != nil { // An unrecovered panic would end the process.
						errs[i] = fmt.Errorf("panic: %v", panicked)
					}
				}()
				errs[i] = step(db.WithContext(tx.Statement.Context))
			})
		}
		group.Wait()
		return errors.Join(errs...)
	},
}

// handlerFaults are injected into handlers on every database. A handler ignores the errors of a fault's statements, so
// only the library keeps its writes atomic.
var troubles = map[string]step{
	"handler fails":     func(*gorm.DB) error { return errors.New("the handler fails") },
	"handler panics":    func(*gorm.DB) error { panic(http.ErrAbortHandler) },
	"handler is slow":   func(*gorm.DB) error { time.Sleep(400 * time.Millisecond); return nil },
	"killed in handler": func(*gorm.DB) error { return syscall.Kill(syscall.Getpid(), syscall.SIGKILL) },
}

// failingInsert fails after its first row.
const failing = `INSERT INTO payments (event) VALUES ('x'), (NULL)`

// interrupted returns a step whose context times out during a slow statement.
func interrupted(sql string) step {
	return func(db *gorm.DB) error {
		ctx, cancel := context.WithTimeout(db.Statement.Context, 5*time.Millisecond)
		defer cancel()
		return dropped(sql)(db.WithContext(ctx))
	}
}

func dropped(statements ...string) step {
	return func(db *gorm.DB) error {
		for _, sql := range statements {
			db.Exec(sql)
		}
		return nil
	}
}
