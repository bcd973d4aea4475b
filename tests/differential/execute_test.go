package differential

import (
	"errors"
	"fmt"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// side has the parts of a program that the library and the reference implement differently.
type side interface {
	// storeHandle returns the handle of a store, without a context.
	storeHandle() *gorm.DB
	// savepointName returns the name to send for a savepoint of the transaction that the step transactionID has begun.
	savepointName(name string, transactionID int) string

	// do calls handler for the event s.key, unless that event has been processed.
	do(db *gorm.DB, s step, handler func(tx *gorm.DB) error) error
	respond(db *gorm.DB, handlerID, status int) error
	// onCommit adds noteID to the state's callbacks if that note is committed.
	onCommit(db *gorm.DB, noteID int) error
	insertThroughTx(db *gorm.DB, crateID int) error
	readCrates(db *gorm.DB, read *[]crate, afterFirstRow func() error) error

	// runStep calls run and returns true, unless it omits the step.
	runStep(f frame, s step, run func() error) (ran bool, err error)
}

// frame is what a step can use.
type frame struct {
	place place

	tx          *gorm.DB
	handlerTx   *gorm.DB
	outermostTx *gorm.DB

	// handlerID and transactionID are the steps that have begun the handler, and the transaction of tx.
	handlerID     int
	transactionID int
}

// execution is one run of a program on one side.
type execution struct {
	side  side
	steps []stepResult
}

// handler returns the program as a handler.
func (e *execution) handler(body block, start place) func(tx *gorm.DB) error {
	return func(tx *gorm.DB) error {
		return e.runBlock(body, frame{
			place:         start,
			tx:            tx,
			handlerTx:     tx,
			outermostTx:   tx,
			handlerID:     outermostID,
			transactionID: outermostID,
		})
	}
}

func (e *execution) runBlock(b block, f frame) error {
	for _, s := range b.steps {
		ran, err := e.side.runStep(f, s, func() error { return e.runOperation(s, f) })
		switch {
		case !ran:
		case err == nil:
			f.place = f.place.after(s)
		case s.ignoresError:
		case errors.Is(err, errPanicked):
			panic(errStep)
		default:
			return err
		}
	}

	switch b.ending {
	case returnsError:
		return errStep
	case returnsSkip:
		return idempotency.ErrSkip
	case panics:
		panic(errStep)
	default:
		return nil
	}
}

// runOperation runs a step and records its result. It returns errPanicked after a panic.
func (e *execution) runOperation(s step, f frame) error {
	c := &call{
		step:    s,
		db:      e.handleOf(s, f),
		runBody: func(tx *gorm.DB) error { return e.runBlock(s.body, f.inside(s, tx)) },
		side:    e.side,
		frame:   f,
	}
	err := recovered(func() error { return s.operation.run(c) })
	e.steps = append(e.steps, stepResult{id: s.id, err: err, rowsAffected: c.rowsAffected, read: c.read})
	return err
}

func (e *execution) handleOf(s step, f frame) *gorm.DB {
	switch s.handle {
	case handlerTx:
		return f.handlerTx
	case outermostTx:
		return f.outermostTx
	case store:
		return e.side.storeHandle()
	case storeWithContext:
		return e.side.storeHandle().WithContext(f.handlerTx.Statement.Context)
	default:
		return f.tx
	}
}

// inside returns the frame of the body of s, whose function has the argument tx.
func (f frame) inside(s step, tx *gorm.DB) frame {
	f.place = f.place.inside(s)
	f.tx = tx
	if s.operation == innerCall {
		f.handlerTx = tx
		f.handlerID = s.id
	}
	if s.operation == innerCall || s.beginsOnStore() {
		f.transactionID = s.id
	}
	return f
}

// inCallersTransaction runs deliver in a transaction, which must remain usable and commit even if deliver fails.
func inCallersTransaction(db *gorm.DB, deliver func(tx *gorm.DB) error) (deliveryErr, callerErr error) {
	callerErr = db.Transaction(func(tx *gorm.DB) error {
		deliveryErr = recovered(func() error { return deliver(tx) })
		return tx.Exec("SELECT 1").Error
	})
	return deliveryErr, callerErr
}

var errPanicked = errors.New("panic")

// recovered calls fn, and turns a panic into errPanicked.
func recovered(fn func() error) (err error) {
	defer func() {
		if value := recover(); value != nil {
			err = fmt.Errorf("%w: %v", errPanicked, value)
		}
	}()
	return fn()
}
