package differential

import (
	"database/sql"
	"errors"
	"fmt"
	"slices"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"
)

// operation is a call that a program can make.
type operation struct {
	// code is only printed, and must do the same as run. It is a Go expression of type error, which can use $db, $id, $key,
	// $savepoint and $body.
	code string
	run  func(c *call) error

	// hasBody reports that the operation calls a function of the program.
	hasBody bool
	// createsNote reports that the operation creates the note $id, if it succeeds.
	createsNote bool
	footprint   footprint
}

// footprint is how an operation could disturb a transaction that is open on another handle.
type footprint int

const (
	sharedRows footprint = iota // It may need rows or savepoints of that transaction.
	ownFailure                  // It needs none, but may fail.
	harmless                    // It needs none, and the database does not reject it.
)

// call is one execution of an operation.
type call struct {
	step

	// db is the step's handle.
	db *gorm.DB
	// runBody runs the step's body, with tx as its innermostTx.
	runBody func(tx *gorm.DB) error
	side    side
	frame   frame

	// read and rowsAffected are results, which must agree.
	read         []crate
	rowsAffected int64
}

// finish records the result of a statement.
func (c *call) finish(result *gorm.DB) error {
	c.rowsAffected = result.RowsAffected
	return result.Error
}

// The groups from which programs draw their operations.
var (
	blocks       = []*operation{transaction, beginAndCommit, innerCall, openRows, beforeHook, afterHook}
	savepoints   = []*operation{savepoint, rollbackTo, release}
	libraryCalls = []*operation{onCommit, respond, rawTx}

	allOperations = slices.Concat(statements, blocks, savepoints, libraryCalls)
)

// statements are the ordinary GORM calls.
var statements = []*operation{
	createCrate,
	firstCrate,
	readOneRow,
	{
		code: `$db.CreateInBatches([]crate{{ID: newCrate($id)}, {ID: $key}}, 1).Error`,
		run: func(c *call) error {
			return c.finish(c.db.CreateInBatches([]crate{{ID: newCrate(c.id)}, {ID: c.key}}, 1))
		},
	},
	{
		code: `$db.Save(&crate{ID: $key, N: $id}).Error`,
		run:  func(c *call) error { return c.finish(c.db.Save(&crate{ID: c.key, N: c.id})) },
	},
	{
		code: `$db.Updates(crate{ID: $key, N: $id}).Error`,
		run:  func(c *call) error { return c.finish(c.db.Updates(crate{ID: c.key, N: c.id})) },
	},
	{
		code: `$db.Select("Labels").Delete(&crate{ID: $key}).Error`,
		run:  func(c *call) error { return c.finish(c.db.Select("Labels").Delete(&crate{ID: c.key})) },
	},
	{
		code: `$db.Clauses(upsert).Create(&crate{ID: $key, N: $id}).Error`,
		run:  func(c *call) error { return c.finish(c.db.Clauses(upsert).Create(&crate{ID: c.key, N: c.id})) },
	},
	{
		code: `$db.FirstOrCreate(&crate{}, crate{ID: $key}).Error`,
		run:  func(c *call) error { return c.finish(c.db.FirstOrCreate(&crate{}, crate{ID: c.key})) },
	},
	{
		code: `$db.Create(&crate{ID: newCrate($id), Labels: newLabels($id, $key)}).Error`,
		run: func(c *call) error {
			return c.finish(c.db.Create(&crate{ID: newCrate(c.id), Labels: newLabels(c.id, c.key)}))
		},
	},
	{
		code: `$db.Model(&crate{ID: 1}).Association("Labels").Replace(newLabels($id, $key))`,
		run: func(c *call) error {
			return c.db.Model(&crate{ID: 1}).Association("Labels").Replace(newLabels(c.id, c.key))
		},
	},
	{ // MySQL has no RETURNING, so the statement fails there.
		code: `$db.Raw("INSERT INTO crates VALUES (?, 0) RETURNING id", $key).Scan(&[]crate{}).Error`,
		run: func(c *call) error {
			return c.finish(c.db.Raw("INSERT INTO crates VALUES (?, 0) RETURNING id", c.key).Scan(&c.read))
		},
	},
	{
		code: `updateInBatches($db, $id).Error`,
		run:  func(c *call) error { return c.finish(updateInBatches(c.db, c.id)) },
	},
	{
		code: `$db.Clauses(forUpdate).Find(&[]crate{}, $key).Error`,
		run:  func(c *call) error { return c.finish(c.db.Clauses(forUpdate).Find(&c.read, c.key)) },
	},
	{
		code: `lockAsArray($db, $key, &[]crate{})`,
		run:  func(c *call) error { return lockAsArray(c.db, c.key, &c.read) },
	},
	readOnlyLookup,
	{
		code: `$db.Exec("UPDATE missing SET n = 1").Error`,
		run:  func(c *call) error { return c.finish(c.db.Exec("UPDATE missing SET n = 1")) },
	},
	{
		code:      `$db.Table("missing").Find(&[]crate{}).Error`,
		run:       func(c *call) error { return c.finish(c.db.Table("missing").Find(&c.read)) },
		footprint: ownFailure,
	},
	{ // On PostgreSQL, the query can fail after its first row.
		code:      `$db.Find(&[]crate{}, "6 / (id - ?) <> 9", $key).Error`,
		run:       func(c *call) error { return c.finish(c.db.Find(&[]crate{}, "6 / (id - ?) <> 9", c.key)) },
		footprint: ownFailure,
	},
	{
		code:      `$db.Create([]note{{$id}, {$id}}).Error`,
		run:       func(c *call) error { return c.finish(c.db.Create([]note{{c.id}, {c.id}})) },
		footprint: ownFailure,
	},
	{
		code:        `createNoteInTransaction($db, $id, $key)`,
		run:         func(c *call) error { return createNoteInTransaction(c.db, c.id, c.key) },
		createsNote: true,
		footprint:   ownFailure,
	},
	{
		code:        `$db.Create(&note{$id}).Error`,
		run:         func(c *call) error { return c.finish(c.db.Create(&note{c.id})) },
		createsNote: true,
		footprint:   harmless,
	},
	{
		code:      `$db.Preload("Labels", byID).Order("id").Find(&[]crate{}).Error`,
		run:       func(c *call) error { return c.finish(c.db.Preload("Labels", byID).Order("id").Find(&c.read)) },
		footprint: harmless,
	},
	{
		code:      `$db.Raw("SELECT * FROM crates ORDER BY id").Scan(&[]crate{}).Error`,
		run:       func(c *call) error { return c.finish(c.db.Raw("SELECT * FROM crates ORDER BY id").Scan(&c.read)) },
		footprint: harmless,
	},
	{ // This fails in the client, which aborts no transaction.
		code:      `$db.Raw("SELECT 'x' AS id").Scan(&[]crate{}).Error`,
		run:       func(c *call) error { return c.finish(c.db.Raw("SELECT 'x' AS id").Scan(&c.read)) },
		footprint: harmless,
	},
}

// The statements that the generator or a rule selects individually.
var (
	readOnlyLookup = &operation{
		code: `lookUpReadOnly($db, $key, &[]crate{})`,
		run:  func(c *call) error { return lookUpReadOnly(c.db, c.key, &c.read) },
	}
	createCrate = &operation{
		code: `$db.Create(&crate{ID: $key}).Error`,
		run:  func(c *call) error { return c.finish(c.db.Create(&crate{ID: c.key})) },
	}
	firstCrate = &operation{
		code:      `$db.First(&[]crate{}, $key).Error`,
		run:       func(c *call) error { return c.finish(c.db.First(&c.read, c.key)) },
		footprint: harmless,
	}
	readOneRow = &operation{
		code: `$db.Raw("SELECT n FROM crates WHERE id = ?", $key).Row().Scan(new(int))`,
		run: func(c *call) error {
			c.read = []crate{{ID: c.key}}
			return c.db.Raw("SELECT n FROM crates WHERE id = ?", c.key).Row().Scan(&c.read[0].N)
		},
		footprint: harmless,
	}
)

// The operations that have a body.
var (
	transaction = &operation{
		code:    `$db.Transaction(func(tx *gorm.DB) error {$body})`,
		run:     func(c *call) error { return c.db.Transaction(c.runBody) },
		hasBody: true,
	}
	beginAndCommit = &operation{
		code:    `betweenBeginAndCommit($db, func(tx *gorm.DB) error {$body})`,
		run:     func(c *call) error { return betweenBeginAndCommit(c.db, c.runBody) },
		hasBody: true,
	}
	innerCall = &operation{
		code:    `do($db, $key, func(tx *gorm.DB) error {$body})`,
		run:     func(c *call) error { return c.side.do(c.db, c.step, c.runBody) },
		hasBody: true,
	}
	openRows = &operation{
		code: `readCrates($db, &[]crate{}, func() error {$body})`,
		run: func(c *call) error {
			return c.side.readCrates(c.db, &c.read, func() error { return c.runBody(c.frame.tx) })
		},
		hasBody: true,
	}
	beforeHook = &operation{
		code:    `$db.Create(&crate{ID: $key, Before: func(tx *gorm.DB) error {$body}}).Error`,
		run:     func(c *call) error { return c.finish(c.db.Create(&crate{ID: c.key, Before: c.runBody})) },
		hasBody: true,
	}
	afterHook = &operation{
		code:    `$db.Create(&crate{ID: $key, After: func(tx *gorm.DB) error {$body}}).Error`,
		run:     func(c *call) error { return c.finish(c.db.Create(&crate{ID: c.key, After: c.runBody})) },
		hasBody: true,
	}
)

// The savepoint statements. They are raw SQL, because some of GORM's drivers discard the errors of SavePoint and RollbackTo.
var (
	savepoint  = savepointStatement("SAVEPOINT")
	rollbackTo = savepointStatement("ROLLBACK TO SAVEPOINT")
	release    = savepointStatement("RELEASE SAVEPOINT")
)

func savepointStatement(verb string) *operation {
	return &operation{
		code: `$db.Exec("` + verb + ` $savepoint").Error`,
		run: func(c *call) error {
			return c.db.Exec(verb + " " + c.side.savepointName(c.savepoint(), c.frame.transactionID)).Error
		},
	}
}

// The functions of the library that a handler calls.
var (
	onCommit = &operation{
		code: `func() error {
			if err := $db.Create(&note{$id}).Error; err != nil {
				return err
			}
			return idempotency.OnCommit($db.Statement.Context, func(context.Context) { log.Print($id) })
		}()`,
		run: func(c *call) error {
			if err := c.db.Create(&note{c.id}).Error; err != nil {
				return err
			}
			return c.side.onCommit(c.db, c.id)
		},
		createsNote: true,
	}
	respond = &operation{
		code: `idempotency.Respond($db, statusOf($id), nil)`,
		run:  func(c *call) error { return c.side.respond(c.db, c.frame.handlerID, statusOf(c.id)) },
	}
	rawTx = &operation{
		code: `insertThroughTx($db, $key)`,
		run:  func(c *call) error { return c.side.insertThroughTx(c.db, c.key) },
	}
)

var (
	errStep = errors.New("the step failed")

	upsert    = clause.OnConflict{UpdateAll: true}
	forUpdate = clause.Locking{Strength: clause.LockingStrengthUpdate}
)

// newCrate returns a crate's ID that only the step with that ID uses.
func newCrate(id int) int { return 10_000 + id }

// newLabels returns a label that violates its table's constraint if key is 1 or 2.
func newLabels(id, key int) []label { return []label{{ID: id, N: key - 3}} }

// statusOf returns a status that identifies the step, and is not the default.
func statusOf(id int) int { return 300 + id%200 }

func byID(db *gorm.DB) *gorm.DB { return db.Order("id") }

func insertCrateSQL(id int) string { return fmt.Sprintf("INSERT INTO crates VALUES (%d, 0)", id) }

func updateInBatches(db *gorm.DB, n int) *gorm.DB {
	var batch []crate
	return db.FindInBatches(&batch, 2, func(tx *gorm.DB, _ int) error { return tx.Model(&batch).Update("n", n).Error })
}

// lockAsArray reads a crate under a row lock. On PostgreSQL, it scans an array.
func lockAsArray(db *gorm.DB, key int, read *[]crate) error {
	locked := db.Model(&crate{}).Clauses(forUpdate).Where("id = ?", key)
	if db.Name() != "postgres" {
		return locked.Find(read).Error
	}
	var fields []int
	if err := locked.Select("ARRAY[id, n]").Row().Scan(&fields); err != nil {
		return err
	}
	*read = []crate{{ID: fields[0], N: fields[1]}}
	return nil
}

// lookUpReadOnly selects a tenant, and reads a crate that may not exist.
func lookUpReadOnly(db *gorm.DB, key int, read *[]crate) error {
	selectTenant := map[string]string{"postgres": "SET LOCAL app.tenant = 'a'", "mysql": "SET @tenant = 'a'", "sqlite": "PRAGMA user_version"}
	return db.Transaction(func(tx *gorm.DB) error {
		if err := tx.Exec(selectTenant[db.Name()]).Error; err != nil {
			return err
		}
		return tx.First(read, key).Error
	}, &sql.TxOptions{ReadOnly: true})
}

// createNoteInTransaction rolls its note back if key is 1 or 2.
func createNoteInTransaction(db *gorm.DB, id, key int) error {
	return db.Transaction(func(tx *gorm.DB) error {
		if err := tx.Create(&note{id}).Error; err != nil {
			return err
		}
		if key < 3 {
			return errStep
		}
		return nil
	})
}

func betweenBeginAndCommit(db *gorm.DB, body func(tx *gorm.DB) error) error {
	tx := db.Begin()
	if tx.Error != nil {
		return tx.Error
	}
	defer tx.Rollback()
	if err := body(tx); err != nil {
		return err
	}
	return tx.Commit().Error
}

// readCrates reads every crate, and calls afterFirstRow while the rows are open.
func readCrates(db *gorm.DB, read *[]crate, afterFirstRow func() error) error {
	rows, err := db.Raw("SELECT id, n FROM crates ORDER BY id").Rows()
	if err != nil {
		return err
	}
	defer rows.Close()
	for rows.Next() {
		var row crate
		if err := rows.Scan(&row.ID, &row.N); err != nil {
			return err
		}
		*read = append(*read, row)
		if len(*read) == 1 {
			err = afterFirstRow()
		}
	}
	return errors.Join(rows.Err(), err)
}
