//go:build unix

package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// step performs one of a handler's writes on the given handle.
type step func(*gorm.DB) error

// statement returns a step that executes SQL. It ignores half of all MySQL deadlock errors, after which the transaction
// has been rolled back but the connection remains usable.
func statement(sql string, args ...any) step {
	return func(db *gorm.DB) error {
		err := db.Exec(sql, args...).Error
		isMySQLDeadlock := err != nil && strings.HasPrefix(err.Error(), "Error 1213")
		if isMySQLDeadlock && rand.IntN(2) == 0 {
			fmt.Println("deadlock error ignored")
			return nil
		}
		return err
	}
}

// readAccount returns a step that reads with a parameter. On Galera, preparing it can hide a rollback from the next write.
func readAccount(id int) step {
	return func(db *gorm.DB) error {
		return db.Raw(`SELECT total FROM accounts WHERE id = ?`, id).Scan(new(int)).Error
	}
}

// write processes an event: it inserts a row into each of three tables, and increments the totals of two accounts. A
// handler fault is injected at a random position after the first write.
func (a *application) write(tx *gorm.DB, d delivery, token string) error {
	account := rand.Perm(a.database.accounts)
	steps := []step{
		statement(`INSERT INTO orders (event, body, token) VALUES (?, ?, ?)`, d.Event, d.Body, token),
		statement(`INSERT INTO payments (event) VALUES (?)`, d.Event),
		statement(`UPDATE accounts SET total = total + 1 WHERE id = ?`, 1+account[0]),
		readAccount(1 + account[0]),
		statement(`UPDATE accounts SET total = total + 1 WHERE id = ?`, 1+account[1]),
		func(db *gorm.DB) error {
			if a.bug == "other connection" {
				db = a.db.WithContext(idempotency.WithoutScope(tx.Statement.Context))
			}
			return db.Exec(`INSERT INTO shipments (event) VALUES (?)`, d.Event).Error
		},
	}
	if d.HandlerFault != "" {
		steps = slices.Insert(steps, 1+rand.IntN(len(steps)), func(db *gorm.DB) error {
			fmt.Println(d.HandlerFault)
			return a.database.handlerFaults[d.HandlerFault](db)
		})
	}
	return writePatterns[d.Pattern](a.db, tx, steps)
}

func runSteps(db *gorm.DB, steps []step) error {
	for _, step := range steps {
		if err := step(db); err != nil {
			return err
		}
	}
	return nil
}

func throughTx(_, tx *gorm.DB, steps []step) error { return runSteps(tx, steps) }

// writePatterns are the ways in which applications write; see docs/reference/transactions.md. db is the application's handle.
var writePatterns = map[string]func(db, tx *gorm.DB, steps []step) error{
	"tx":                     throughTx,
	"batch":                  throughTx,
	"joined":                 throughTx,
	"joined, commits anyway": throughTx,
	"before":                 throughTx,
	"serializable":           throughTx,
	"a global handle":        func(db, _ *gorm.DB, steps []step) error { return runSteps(db, steps) },
	"the context": func(db, tx *gorm.DB, steps []step) error {
		return runSteps(db.WithContext(tx.Statement.Context), steps)
	},
	"log and continue": func(db, tx *gorm.DB, steps []step) error {
		return runSteps(db.WithContext(tx.Statement.Context), slices.Insert(steps, 2, ignoreErrors(failingInsert)))
	},
	"own transactions": func(db, tx *gorm.DB, steps []step) error {
		db = db.WithContext(tx.Statement.Context)
		rolledBack := db.Begin()
		_ = runSteps(rolledBack, steps[:1])
		rolledBack.Rollback()
		return db.Transaction(func(own *gorm.DB) error { return runSteps(own, steps) })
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
var handlerFaults = map[string]step{
	"handler fails":  func(*gorm.DB) error { return errors.New("the handler failed") },
	"handler panics": func(*gorm.DB) error { panic(http.ErrAbortHandler) },
	"handler is slow": func(*gorm.DB) error {
		time.Sleep(400 * time.Millisecond)
		return nil
	},
	"killed in handler": func(*gorm.DB) error { return killSelf() },
}

func killSelf() error { return syscall.Kill(syscall.Getpid(), syscall.SIGKILL) }

// failingInsert violates a constraint after its first row, which a handler may ignore.
const failingInsert = `INSERT INTO payments (event) VALUES ('x'), ('')`

// interrupted returns a step whose context times out during a slow statement.
func interrupted(sql string) step {
	return func(db *gorm.DB) error {
		ctx, cancel := context.WithTimeout(db.Statement.Context, 5*time.Millisecond)
		defer cancel()
		return ignoreErrors(sql)(db.WithContext(ctx))
	}
}

func ignoreErrors(statements ...string) step {
	return func(db *gorm.DB) error {
		for _, sql := range statements {
			db.Exec(sql)
		}
		return nil
	}
}
