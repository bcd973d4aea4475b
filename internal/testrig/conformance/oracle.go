package conformance

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
)

// CompareWithTransaction uses GORM as an oracle. It runs each handler on each kind of handle, in db.Transaction without the
// plugin and in db.Idempotent, and requires the same results and rows. db has the plugin, and plain opens its database.
func CompareWithTransaction(t *testing.T, db *gorm.DB, plain gorm.Dialector) {
	t.Helper()
	o := newOracle(t, plain)
	for handleName, derive := range oracleHandles {
		for handlerName, handler := range oracleHandlers {
			want := o.run(o.db, derive, viaTransaction, handler)
			got := o.run(db, derive, viaIdempotent, handler)
			if got != want {
				t.Errorf("%s, %s:\n Idempotent: %+v\nTransaction: %+v", handleName, handlerName, got, want)
			}
		}
	}
	for _, difference := range intendedDifferences {
		inGORM := o.run(o.db, onPlainHandle, viaTransaction, difference.handler)
		got := o.run(db, onPlainHandle, viaIdempotent, difference.handler)
		if !strings.Contains(got.result, difference.want) || strings.Contains(inGORM.result, difference.want) {
			t.Errorf("%s: want %q only from Idempotent:\n Idempotent: %+v\nTransaction: %+v", difference.reason, difference.want, got, inGORM)
		}
	}
}

// intendedDifferences are the uses of tx whose results differ on every database. docs/reference/transactions.md also has
// those of other handles, of isolation levels, and of ignored errors.
var intendedDifferences = []struct {
	reason  string
	handler oracleHandler
	want    string
}{
	{
		reason:  "Commit would store the key without its response",
		handler: func(tx *gorm.DB) (any, error) { return nil, tx.Commit().Error },
		want:    "return nil or an error instead",
	},
	{
		reason:  "Rollback would release the key",
		handler: func(tx *gorm.DB) (any, error) { return nil, tx.Rollback().Error },
		want:    "return nil or an error instead",
	},
	{
		reason: "a statement must not end the transaction",
		handler: func(tx *gorm.DB) (any, error) {
			return errors.Is(tx.Exec("COMMIT").Error, idempotency.ErrRefused), nil
		},
		want: "true",
	},
	{
		reason: "a statement must not modify the keys",
		handler: func(tx *gorm.DB) (any, error) {
			return errors.Is(tx.Delete(&idempotency.IdempotencyKey{}, "source = 'none'").Error, idempotency.ErrRefused), nil
		},
		want: "true",
	},
	{
		reason:  "the context identifies the handler, so it is derived from the caller's",
		handler: func(tx *gorm.DB) (any, error) { return tx.Statement.Context != context.Background(), nil },
		want:    "true",
	},
}

// note and draft share some columns, so that a statement succeeds on the wrong table too.
type note struct {
	ID        int `gorm:"primaryKey;autoIncrement:false"`
	Tenant    string
	Text      string
	DeletedAt gorm.DeletedAt
	Drafts    []draft
}

type draft struct {
	ID     int `gorm:"primaryKey;autoIncrement:false"`
	Tenant string
	Text   string
	NoteID int
}

const oracleSetting = "app:user"

type oracleContextKey struct{}

// BeforeCreate records that hooks have run, and what they could see.
func (n *note) BeforeCreate(tx *gorm.DB) error {
	setting, _ := tx.Get(oracleSetting)
	n.Text += fmt.Sprintf(" (hook: %v, %v)", setting, tx.Statement.Context.Value(oracleContextKey{}))
	return nil
}

// oracleHandle calls use with a handle that it derives from a plain one.
type oracleHandle func(db *gorm.DB, use func(*gorm.DB) error) error

func onPlainHandle(db *gorm.DB, use func(*gorm.DB) error) error { return use(db) }

func derived(steps ...func(*gorm.DB) *gorm.DB) oracleHandle {
	return func(db *gorm.DB, use func(*gorm.DB) error) error {
		for _, step := range steps {
			db = step(db)
		}
		return use(db)
	}
}

func session(options gorm.Session) func(*gorm.DB) *gorm.DB {
	return func(db *gorm.DB) *gorm.DB { return db.Session(&options) }
}

func ofTenant(db *gorm.DB) *gorm.DB { return db.Where("tenant = ?", "a") }

func withValue(db *gorm.DB) *gorm.DB {
	return db.WithContext(context.WithValue(db.Statement.Context, oracleContextKey{}, "value"))
}

var oracleHandles = map[string]oracleHandle{
	"plain":                   onPlainHandle,
	"context":                 derived(withValue),
	"NewDB":                   derived(withValue, session(gorm.Session{NewDB: true})),
	"condition":               derived(ofTenant),
	"condition and context":   derived(ofTenant, withValue),
	"condition and NewDB":     derived(ofTenant, session(gorm.Session{NewDB: true})),
	"scope":                   derived(func(db *gorm.DB) *gorm.DB { return db.Scopes(ofTenant) }),
	"setting":                 derived(func(db *gorm.DB) *gorm.DB { return db.Set(oracleSetting, "ann") }),
	"omitted column":          derived(func(db *gorm.DB) *gorm.DB { return db.Omit("text") }),
	"Unscoped":                derived((*gorm.DB).Unscoped),
	"Unscoped and NewDB":      derived((*gorm.DB).Unscoped, session(gorm.Session{NewDB: true})),
	"PropagateUnscoped":       derived((*gorm.DB).Unscoped, session(gorm.Session{NewDB: true, PropagateUnscoped: true})),
	"SkipHooks":               derived(session(gorm.Session{NewDB: true, SkipHooks: true})),
	"PrepareStmt":             derived(session(gorm.Session{PrepareStmt: true})),
	"options of writes":       derived(session(gorm.Session{AllowGlobalUpdate: true, FullSaveAssociations: true, CreateBatchSize: 1})),
	"options of transactions": derived(session(gorm.Session{SkipDefaultTransaction: true, DisableNestedTransaction: true})),
	"clock":                   derived(session(gorm.Session{NowFunc: func() time.Time { return time.Unix(86400, 0) }})),

	"connection":                   (*gorm.DB).Connection,
	"transaction":                  viaTransaction,
	"transaction with a condition": func(db *gorm.DB, use func(*gorm.DB) error) error { return ofTenant(db).Transaction(use) },
}

// oracleHandler returns what it has read.
type oracleHandler func(tx *gorm.DB) (any, error)

var errOracle = errors.New("the handler failed")

func rowsAffected(db *gorm.DB) (any, error) { return db.RowsAffected, db.Error }

func noteIDs(db *gorm.DB) (any, error) {
	var ids []int
	err := db.Model(&note{}).Order("id").Pluck("id", &ids).Error
	return ids, err
}

func createNote(tx *gorm.DB, id int) error {
	return tx.Create(&note{ID: id, Tenant: "a", Text: "new"}).Error
}

var oracleHandlers = map[string]oracleHandler{
	"reads": noteIDs,
	"preloads": func(tx *gorm.DB) (any, error) {
		var found note
		err := tx.Preload("Drafts").First(&found, 2).Error
		return found, err
	},
	"creates with associations": func(tx *gorm.DB) (any, error) {
		return rowsAffected(tx.Create([]note{{ID: 4, Drafts: []draft{{ID: 1, Text: "moved"}}}, {ID: 5}}))
	},
	"updates every row": func(tx *gorm.DB) (any, error) { return rowsAffected(tx.Model(&draft{}).Update("text", "changed")) },
	"deletes from two tables": func(tx *gorm.DB) (any, error) {
		return nil, errors.Join(tx.Delete(&note{}, []int{1, 2}).Error, tx.Delete(&draft{ID: 2}).Error)
	},
	"sends raw SQL":         func(tx *gorm.DB) (any, error) { return rowsAffected(tx.Exec("UPDATE drafts SET text = ?", "raw")) },
	"violates a constraint": func(tx *gorm.DB) (any, error) { return nil, createNote(tx, 1) },
	"fails after a write":   func(tx *gorm.DB) (any, error) { return createNote(tx, 4), errOracle },
	"rolls back a nested transaction": func(tx *gorm.DB) (any, error) {
		nested := tx.Transaction(func(tx *gorm.DB) error { return errors.Join(createNote(tx, 4), errOracle) })
		return nested, createNote(tx, 5)
	},
	"rolls back to a savepoint": func(tx *gorm.DB) (any, error) {
		return nil, errors.Join(createNote(tx, 4), tx.SavePoint("mine").Error, createNote(tx, 5), tx.RollbackTo("mine").Error)
	},
	"discards a condition": func(tx *gorm.DB) (any, error) {
		tx.Where("id = 2")
		return noteIDs(tx)
	},
	"derives a context": func(tx *gorm.DB) (any, error) { return noteIDs(withValue(tx)) },
	"derives a NewDB":   func(tx *gorm.DB) (any, error) { return noteIDs(tx.Session(&gorm.Session{NewDB: true})) },
	"reads its settings": func(tx *gorm.DB) (any, error) {
		setting, _ := tx.Get(oracleSetting)
		return []any{setting, tx.Statement.Context.Value(oracleContextKey{}), tx.Statement.Unscoped, tx.NowFunc().Year() == 1970}, nil
	},
	"parses a model": func(tx *gorm.DB) (any, error) {
		return tx.Statement.Parse(&note{}), tx.Delete(&draft{ID: 1}).Error
	},
	"parses a model in a session": func(tx *gorm.DB) (any, error) {
		return tx.Session(&gorm.Session{}).Statement.Parse(&note{}), tx.Delete(&draft{ID: 1}).Error
	},
	"adds a clause to its statement": func(tx *gorm.DB) (any, error) {
		tx.Statement.AddClause(clause.Where{Exprs: []clause.Expression{clause.Eq{Column: "id", Value: 2}}})
		return noteIDs(tx)
	},
	"adds a setting to its statement": func(tx *gorm.DB) (any, error) {
		tx.Statement.Settings.Store(oracleSetting, "bob")
		return nil, createNote(tx, 4)
	},
}

// transactor runs a handler in a transaction.
type transactor func(db *gorm.DB, handler func(*gorm.DB) error) error

func viaTransaction(db *gorm.DB, handler func(*gorm.DB) error) error { return db.Transaction(handler) }

func viaIdempotent(db *gorm.DB, handler func(*gorm.DB) error) error {
	_, err := idempotency.Wrap(db).Idempotent("oracle", rand.Text(), nil, handler)
	return err
}

// oracle owns the tables, through a handle without the plugin.
type oracle struct {
	t  *testing.T
	db *gorm.DB
}

// oracleOutcome is what a handler and its call have returned, and the rows afterwards.
type oracleOutcome struct {
	result string
	rows   string
}

func newOracle(t *testing.T, dialector gorm.Dialector) oracle {
	t.Helper()
	db, err := gorm.Open(dialector, &gorm.Config{Logger: logger.Discard, DisableForeignKeyConstraintWhenMigrating: true})
	requireSuccess(t, err)
	pool, err := db.DB()
	requireSuccess(t, err)
	t.Cleanup(func() { _ = pool.Close() })
	requireSuccess(t, db.AutoMigrate(&note{}, &draft{}))
	return oracle{t: t, db: db}
}

func (o oracle) run(db *gorm.DB, derive oracleHandle, transact transactor, handler oracleHandler) oracleOutcome {
	o.resetRows()
	var value any
	err := derive(db, func(db *gorm.DB) error {
		return transact(db, func(tx *gorm.DB) (err error) {
			value, err = handler(tx)
			return err
		})
	})
	return oracleOutcome{result: fmt.Sprintf("%v, %v", value, err), rows: o.readRows()}
}

func (o oracle) resetRows() {
	requireSuccess(o.t, o.db.Transaction(func(tx *gorm.DB) error {
		return errors.Join(
			tx.Exec("DELETE FROM notes").Error,
			tx.Exec("DELETE FROM drafts").Error,
			tx.Exec(`INSERT INTO notes (id, tenant, text, deleted_at)
				VALUES (1, 'a', 'one', NULL), (2, 'b', 'two', NULL), (3, 'a', 'three', '2000-01-01 00:00:00')`).Error,
			tx.Exec("INSERT INTO drafts (id, tenant, text, note_id) VALUES (1, 'a', 'one', 1), (2, 'b', 'two', 2)").Error,
		)
	}))
}

func (o oracle) readRows() string {
	var notes []struct {
		ID      int
		Tenant  string
		Text    string
		Deleted bool
	}
	var drafts []draft
	requireSuccess(o.t, o.db.Raw("SELECT id, tenant, text, deleted_at IS NOT NULL AS deleted FROM notes ORDER BY id").Scan(&notes).Error)
	requireSuccess(o.t, o.db.Order("id").Find(&drafts).Error)
	return fmt.Sprint("notes ", notes, ", drafts ", drafts)
}
