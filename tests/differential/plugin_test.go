package differential

import (
	"context"
	"strconv"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

const source = "s"

const pluginKeysQuery = "SELECT event_id, COALESCE(response_status, 200) AS status FROM idempotency_keys ORDER BY event_id"

// hangTimeout ends a program that waits for a second connection, so that the test can print it.
const hangTimeout = time.Minute

// plugin is the side that runs a program in a real handler.
type plugin struct {
	db        *gorm.DB
	callbacks []int
}

func runInHandler(tb *tables, p program) outcome {
	tb.reset()
	ctx, cancel := context.WithTimeout(tb.t.Context(), hangTimeout)
	defer cancel()

	side := &plugin{db: tb.withPlugin(p.settings)}
	e := &execution{side: side}
	handler := e.handler(p.body, p.start(tb.database))
	db := side.db.WithContext(ctx)

	var o outcome
	switch p.entry {
	case viaDo:
		o.deliveryErr = recovered(func() error { return do(db, outermostEvent, handler) })
	case viaDoBatch:
		o.deliveryErr = recovered(func() error { return doBatch(db, outermostEvent, handler) })
	case viaCallersTransaction:
		o.deliveryErr, o.callerErr = inCallersTransaction(db, func(tx *gorm.DB) error { return do(tx, outermostEvent, handler) })
	}
	o.steps = e.steps
	o.state = tb.readState(pluginKeysQuery)
	o.state.callbacks = side.callbacks
	return o
}

func (p *plugin) storeHandle() *gorm.DB { return p.db }

func (*plugin) savepointName(name string, _ int) string { return name }

func (*plugin) do(db *gorm.DB, s step, handler func(tx *gorm.DB) error) error {
	return do(db, s.key, handler)
}

func (*plugin) respond(db *gorm.DB, _, status int) error { return idempotency.Respond(db, status, nil) }

func (p *plugin) onCommit(db *gorm.DB, noteID int) error {
	return idempotency.OnCommit(db.Statement.Context, func(context.Context) { p.callbacks = append(p.callbacks, noteID) })
}

func (*plugin) insertThroughTx(db *gorm.DB, crateID int) error { return insertThroughTx(db, crateID) }

func (*plugin) readCrates(db *gorm.DB, read *[]crate, afterFirstRow func() error) error {
	return readCrates(db, read, afterFirstRow)
}

// runStep omits nothing, because the program has only the steps that the reference has run.
func (*plugin) runStep(_ frame, _ step, run func() error) (ran bool, err error) { return true, run() }

func do(db *gorm.DB, event int, handler func(tx *gorm.DB) error) error {
	_, err := idempotency.Do(db, source, strconv.Itoa(event), nil, handler)
	return err
}

func doBatch(db *gorm.DB, event int, handler func(tx *gorm.DB) error) error {
	events := []idempotency.Event{{ID: strconv.Itoa(event)}}
	_, err := idempotency.DoBatch(db, source, events, func(tx *gorm.DB, _ []idempotency.Event) error { return handler(tx) })
	return err
}

func insertThroughTx(db *gorm.DB, crateID int) error {
	tx, err := idempotency.Tx(db)
	if err != nil {
		return err
	}
	_, err = tx.ExecContext(db.Statement.Context, insertCrateSQL(crateID))
	return err
}
