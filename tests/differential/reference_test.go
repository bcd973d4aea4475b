package differential

import (
	"fmt"
	"slices"
	"strconv"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// reference is the side that runs a program on plain GORM, in one transaction. Of the library it uses only errors. Each
// method states what the library's counterpart means.
type reference struct {
	entry entryPoint
	pool  *storePool
	store *gorm.DB

	// heldEvents are those of the running handlers.
	heldEvents []int
	callbacks  []int
	// outerNotes are the notes that have bypassed an open transaction.
	outerNotes []outerNote

	report referenceReport
}

type outerNote struct {
	id        int
	handlerID int
}

// referenceReport is what the rules need to know about the reference's run, besides its outcome.
type referenceReport struct {
	// ran has the IDs of the steps that have run.
	ran []int
	// omittedBy has the name of a rule for each step that was omitted.
	omittedBy []string
	// rolledBackOuterNote reports that a transaction or a savepoint may have rolled back one of outerNotes.
	rolledBackOuterNote bool
}

func runOnReference(tb *tables, p program) (outcome, referenceReport) {
	tb.reset()
	side := &reference{entry: p.entry}
	e := &execution{side: side}

	var o outcome
	o.deliveryErr, o.callerErr = inCallersTransaction(tb.plain(p.settings), func(tx *gorm.DB) error {
		side.pool = newStorePool(tx, tb.database)
		side.store = side.pool.handle(tx)
		return side.do(tx, step{id: outermostID, key: outermostEvent}, e.handler(p.body, p.start(tb.database)))
	})
	o.steps = e.steps
	o.state = side.finalState(tb)
	return o, side.report
}

func (r *reference) finalState(tb *tables) state {
	s := tb.readState("SELECT event_id, status FROM reference_keys ORDER BY event_id")

	// A function runs if and only if the note that precedes it was committed.
	s.callbacks = slices.DeleteFunc(r.callbacks, func(noteID int) bool { return !slices.Contains(s.notes, noteID) })

	// A note that has bypassed a transaction belongs to its handler. On one connection, that transaction has rolled it back.
	var committedHandlers []int
	requireNoError(tb.t, tb.admin.Raw("SELECT handler_id FROM reference_keys").Scan(&committedHandlers).Error)
	for _, outer := range r.outerNotes {
		if slices.Contains(committedHandlers, outer.handlerID) && !slices.Contains(s.notes, outer.id) {
			s.notes = append(s.notes, outer.id)
		}
	}
	slices.Sort(s.notes)
	return s
}

// storeHandle sees the handler's writes, but each of its statements and transactions rolls back only itself.
func (r *reference) storeHandle() *gorm.DB { return r.store }

// savepointName gives each transaction its own names, as a connection of its own would.
func (*reference) savepointName(name string, transactionID int) string {
	return fmt.Sprintf("%s_%d", name, transactionID)
}

// do is a transaction that first inserts the event's key, and does nothing if that key exists.
func (r *reference) do(_ *gorm.DB, s step, handler func(tx *gorm.DB) error) error {
	if slices.Contains(r.heldEvents, s.key) {
		return idempotency.ErrReentrant
	}
	r.heldEvents = append(r.heldEvents, s.key)
	defer func() { r.heldEvents = r.heldEvents[:len(r.heldEvents)-1] }()

	eventID := strconv.Itoa(s.key)
	return r.store.Transaction(func(tx *gorm.DB) error {
		var keys int64
		if err := tx.Table("reference_keys").Where("event_id = ?", eventID).Count(&keys).Error; err != nil || keys > 0 {
			return err
		}
		if err := tx.Exec("INSERT INTO reference_keys VALUES (?, ?, 200)", eventID, s.id).Error; err != nil {
			return err
		}
		return handler(tx)
	})
}

// respond is a write to the handler's key, which succeeds only once. A batch has no response.
func (r *reference) respond(db *gorm.DB, handlerID, status int) error {
	if handlerID == outermostID && r.entry == viaDoBatch {
		return idempotency.ErrAlreadyResponded
	}
	result := db.Exec("UPDATE reference_keys SET status = ? WHERE handler_id = ? AND status = 200", status, handlerID)
	if result.Error == nil && result.RowsAffected == 0 {
		return idempotency.ErrAlreadyResponded
	}
	return result.Error
}

// onCommit leaves it to finalState to remove the functions that were rolled back.
func (r *reference) onCommit(_ *gorm.DB, noteID int) error {
	r.callbacks = append(r.callbacks, noteID)
	return nil
}

// insertThroughTx uses the handle's own transaction.
func (*reference) insertThroughTx(db *gorm.DB, crateID int) error {
	_, err := db.Statement.ConnPool.ExecContext(db.Statement.Context, insertCrateSQL(crateID))
	return err
}

// readCrates reads all rows first, because one connection cannot run a statement while rows are open.
func (r *reference) readCrates(db *gorm.DB, read *[]crate, afterFirstRow func() error) error {
	err := readCrates(db, read, func() error { return nil })
	r.pool.endStatement()
	if err != nil || len(*read) == 0 {
		return err
	}
	return afterFirstRow()
}

// runStep omits the steps that a rule excludes, and records what the rules need.
func (r *reference) runStep(f frame, s step, run func() error) (ran bool, err error) {
	at := f.place
	at.isAborted = r.pool.isAborted()
	if rule, isExcluded := excludingRule(at, s); isExcluded {
		r.report.omittedBy = append(r.report.omittedBy, rule)
		return false, nil
	}
	r.report.ran = append(r.report.ran, s.id)

	earlierOuterNotes := len(r.outerNotes)
	err = run()
	r.pool.endStatement()

	rolledBackItsBody := err != nil && s.operation != innerCall && s.operation != openRows
	bodyHasOuterNote := len(r.outerNotes) > earlierOuterNotes
	rolledBackAfterOuterNote := s.operation == rollbackTo && len(r.outerNotes) > 0
	if (rolledBackItsBody && bodyHasOuterNote) || rolledBackAfterOuterNote {
		r.report.rolledBackOuterNote = true
	}
	if err == nil && s.operation.createsNote && at.bypassesTransaction(s) {
		r.outerNotes = append(r.outerNotes, outerNote{id: s.id, handlerID: f.handlerID})
	}
	return true, err
}
