package compat_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

// box is the model that the write patterns use. Names are unique.
type box struct {
	ID        uint `gorm:"primaryKey"`
	Name      string
	Weight    int
	Labels    []label
	DeletedAt gorm.DeletedAt
}

type label struct {
	ID    uint `gorm:"primaryKey"`
	BoxID uint
	Text  string
}

// AfterCreate is a GORM hook that inserts a row.
func (b *box) AfterCreate(tx *gorm.DB) error {
	return tx.Create(&label{BoxID: b.ID, Text: "seal"}).Error
}

// note stores a value that the application read, or an error that it logged, so that comparing the tables also compares
// reads and errors.
type note struct {
	ID   uint `gorm:"primaryKey"`
	Text string
}

// saveNote stores a value as JSON. Pass a pointer to store the result of a read in an earlier argument of the same
// call.
func saveNote(db *gorm.DB, what any) error {
	text, err := json.Marshal(what)
	return errors.Join(err, db.Create(&note{Text: string(text)}).Error)
}

func logError(db *gorm.DB, err error) error { return db.Create(&note{Text: fmt.Sprint(err)}).Error }

const (
	createBoxes = `CREATE TABLE boxes (id bigserial PRIMARY KEY, name text UNIQUE, weight int, deleted_at timestamptz);
		CREATE TABLE labels (id bigserial PRIMARY KEY, box_id bigint, text text);
		CREATE TABLE notes (id bigserial PRIMARY KEY, text text)`
	resetBoxes = `DELETE FROM boxes; DELETE FROM labels; DELETE FROM notes; DELETE FROM idempotency_keys;
		SELECT setval('boxes_id_seq', 3), setval('labels_id_seq', 1), setval('notes_id_seq', 1);
		INSERT INTO boxes (id, name, weight) VALUES (1, 'one', 1), (2, 'two', 2), (3, 'three', 3);
		INSERT INTO labels (id, box_id, text) VALUES (1, 1, 'old')`
	everyRow = `SELECT string_agg(line || E'\n', '' ORDER BY line) FROM (
		SELECT 'box ' || boxes::text FROM boxes UNION ALL
		SELECT 'label ' || labels::text FROM labels UNION ALL
		SELECT 'note ' || notes::text FROM notes) AS t(line)`
)

// writePatterns are the ways in which existing code writes. Each uses the application's long-lived handle.
var writePatterns = []struct {
	name string
	run  func(db *gorm.DB) error
}{
	{
		name: "Create, with hooks and associations",
		run: func(db *gorm.DB) error {
			b := box{Name: "new", Labels: []label{{Text: "a"}, {Text: "b"}}}
			return errors.Join(db.Create(&b).Error, db.Model(&b).Association("Labels").Append(&label{Text: "c"}),
				db.Model(&b).Association("Labels").Delete(&b.Labels[0]))
		},
	},
	{
		name: "CreateInBatches",
		run: func(db *gorm.DB) error {
			return db.CreateInBatches([]box{{Name: "a"}, {Name: "b"}, {Name: "c"}}, 2).Error
		},
	},
	{
		name: "Save",
		run: func(db *gorm.DB) error {
			return errors.Join(db.Save(&box{Name: "new"}).Error, db.Save(&box{ID: 1, Name: "changed"}).Error)
		},
	},
	{
		name: "upsert",
		run: func(db *gorm.DB) error {
			return db.Clauses(clause.OnConflict{Columns: []clause.Column{{Name: "name"}}, DoUpdates: clause.AssignmentColumns([]string{"weight"})}).
				Create([]box{{Name: "one", Weight: 9}, {Name: "new", Weight: 9}}).Error
		},
	},
	{
		name: "Updates",
		run: func(db *gorm.DB) error {
			var changed []box
			err := db.Model(&changed).Clauses(clause.Returning{}).Where("weight > 1").Updates(map[string]any{"weight": gorm.Expr("weight * 10")}).Error
			return errors.Join(err, saveNote(db, &changed))
		},
	},
	{
		name: "Delete, soft and permanent",
		run: func(db *gorm.DB) error {
			return errors.Join(db.Delete(&box{ID: 1}).Error, db.Unscoped().Delete(&box{ID: 2}).Error)
		},
	},
	{
		name: "Exec",
		run:  func(db *gorm.DB) error { return db.Exec("UPDATE boxes SET weight = ? WHERE id = ?", 9, 1).Error },
	},
	{
		name: "Raw with RETURNING",
		run: func(db *gorm.DB) error {
			var id int
			if err := db.Raw("INSERT INTO boxes (name) VALUES (?) RETURNING id", "new").Row().Scan(&id); err != nil {
				return err
			}
			rows, err := db.Raw("DELETE FROM boxes WHERE id < ? RETURNING id", id).Rows()
			if err != nil {
				return err
			}
			defer rows.Close()
			for rows.Next() {
				err = errors.Join(err, rows.Scan(&id), saveNote(db, &id))
			}
			return errors.Join(err, rows.Err())
		},
	},
	{
		name: "gorm.G",
		run: func(db *gorm.DB) error {
			ctx := db.Statement.Context
			_, updated := gorm.G[box](db).Where("id = ?", 1).Update(ctx, "weight", 9)
			found, read := gorm.G[box](db).Order("id").Find(ctx)
			return errors.Join(updated, read, gorm.G[box](db).Exec(ctx, "DELETE FROM boxes WHERE id = 3"), saveNote(db, &found))
		},
	},
	{
		name: "reads that see the writes",
		run: func(db *gorm.DB) error {
			var found []box
			var names []string
			return errors.Join(db.Create(&box{Name: "new"}).Error, db.Preload("Labels").Order("id").Find(&found).Error, saveNote(db, &found),
				db.Model(&box{}).Joins("JOIN labels ON box_id = boxes.id").Order("name").Pluck("name", &names).Error, saveNote(db, &names))
		},
	},
	{
		name: "FindInBatches",
		run: func(db *gorm.DB) error {
			var found []box
			return db.FindInBatches(&found, 2, func(tx *gorm.DB, batch int) error {
				return errors.Join(tx.Create(&label{BoxID: found[0].ID, Text: "via tx"}).Error, saveNote(db, &batch))
			}).Error
		},
	},
	{
		name: preparedSession,
		run: func(db *gorm.DB) error {
			db = db.Session(&gorm.Session{PrepareStmt: true})
			return errors.Join(db.Create(&box{Name: "a"}).Error, db.Transaction(func(tx *gorm.DB) error { return tx.Create(&box{Name: "b"}).Error }))
		},
	},
	{
		name: "Transaction, with a nested one that fails",
		run: func(db *gorm.DB) error {
			return db.Transaction(func(tx *gorm.DB) error {
				inner := tx.Transaction(func(tx *gorm.DB) error {
					return errors.Join(tx.Create(&box{Name: "rolled back"}).Error, tx.Create(&box{Name: "one"}).Error)
				})
				return errors.Join(logError(tx, inner), tx.Create(&box{Name: "new"}).Error)
			})
		},
	},
	{
		name: "Begin, Commit and Rollback",
		run: func(db *gorm.DB) error {
			tx := db.Begin()
			rolledBack := db.Begin()
			return errors.Join(tx.Create(&box{Name: "new"}).Error, tx.Commit().Error,
				rolledBack.Create(&box{Name: "rolled back"}).Error, rolledBack.Rollback().Error, saveNote(db, "continued"))
		},
	},
	{
		name: "SavePoint and RollbackTo",
		run: func(db *gorm.DB) error {
			return db.Transaction(func(tx *gorm.DB) error {
				return errors.Join(tx.Create(&box{Name: "new"}).Error, tx.SavePoint("mine").Error,
					tx.Create(&box{Name: "rolled back"}).Error, tx.RollbackTo("mine").Error, tx.Create(&box{Name: "newer"}).Error)
			})
		},
	},
	{
		name: "Connection",
		run: func(db *gorm.DB) error {
			return db.Connection(func(conn *gorm.DB) error {
				return errors.Join(conn.Create(&box{Name: "new"}).Error, saveNote(db, "outside the connection"),
					conn.Transaction(func(tx *gorm.DB) error { return tx.Delete(&box{ID: 1}).Error }))
			})
		},
	},
	{
		name: "errors that are logged",
		run: func(db *gorm.DB) error {
			return errors.Join(db.Create(&box{Name: "new"}).Error,
				logError(db, db.Create(&box{Name: "one", Labels: []label{{Text: "rolled back"}}}).Error),
				logError(db, db.Exec("UPDATE boxes SET name = 'one'").Error),
				logError(db, db.Raw("SELECT 1 / (weight - weight) FROM boxes").Scan(&[]int{}).Error),
				logError(db, db.First(&box{}, 1000).Error),
				db.Create(&box{Name: "newer"}).Error)
		},
	},
	{
		name: "error that a transaction ignores",
		run: func(db *gorm.DB) error {
			commitErr := db.Transaction(func(tx *gorm.DB) error { // PostgreSQL does not commit a transaction after an error.
				_ = tx.Create(&box{Name: "one"}).Error
				return nil
			})
			return errors.Join(saveNote(db, commitErr != nil), db.Create(&box{Name: "new"}).Error)
		},
	},
	{
		name: "Rows, with writes in the loop",
		run: func(db *gorm.DB) error {
			rows, err := db.Model(&box{}).Order("id").Rows()
			if err != nil {
				return err
			}
			defer rows.Close()
			for rows.Next() {
				var b box
				err = errors.Join(err, db.ScanRows(rows, &b), db.Create(&label{BoxID: b.ID, Text: "seen " + b.Name}).Error)
			}
			return errors.Join(err, rows.Err())
		},
	},
	{
		name: "array, which pgx scans itself",
		run: func(db *gorm.DB) error {
			var texts []string
			var text string
			failed := db.Raw("SELECT ARRAY['a', 'b'], 'c'").Row().Scan(&texts, &text)
			return errors.Join(saveNote(db, failed == nil), saveNote(db, &texts))
		},
	},
	{
		name: goroutines,
		run: func(db *gorm.DB) error {
			var all sync.WaitGroup
			errs := make([]error, 8)
			for n := range errs {
				all.Go(func() {
					l := label{ID: uint(100 + n), Text: fmt.Sprint(n)}
					errs[n] = errors.Join(db.Create(&l).Error, db.Take(&label{}, l.ID).Error)
				})
			}
			all.Wait()
			return errors.Join(errs...)
		},
	},
}

const (
	goroutines      = "goroutines"
	preparedSession = "Session with PrepareStmt"
)

// fixedTime makes the rows of two runs comparable.
func fixedTime() time.Time { return time.Unix(0, 0) }

// Existing code writes the same rows inside a handler as outside, and none if the handler fails. The code uses the
// application's long-lived handle, with and without the handler's context.
func TestWritePatternsInsideAHandler(t *testing.T) {
	t.Parallel()
	for name, dialector := range map[string]func(dsn string) gorm.Dialector{
		"pgx": pgxCacheStatement.dialector, "lib/pq": libpqText.dialector, "pipelined": pipeline.Open,
	} {
		for _, prepared := range []bool{false, true} {
			for _, skip := range []bool{false, true} {
				t.Run(fmt.Sprintf("%s,PrepareStmt=%t,SkipDefaultTransaction=%t", name, prepared, skip), func(t *testing.T) {
					t.Parallel()
					// A statement that waits for its own handler fails instead of hanging.
					dsn := withParams(gormtest.DSN(t), "lock_timeout=5000")
					db := open(t, dialector(dsn), gorm.Config{
						PrepareStmt: prepared, SkipDefaultTransaction: skip, NowFunc: fixedTime,
					})
					requireNoError(t, db.Use(idempotency.New(idempotency.Config{})))
					runWritePatterns(t, dsn, db)
				})
			}
		}
	}
}

// runWritePatterns compares the rows that each pattern writes outside and inside a handler. It skips the patterns named
// in without, which the connection does not support.
func runWritePatterns(t *testing.T, dsn string, db *gorm.DB, without ...string) {
	t.Helper()
	admin := connect(t, dsn)
	execute(t, admin, createBoxes, resetBoxes)
	initial := query(t, admin, everyRow)
	for _, pattern := range writePatterns {
		if slices.Contains(without, pattern.name) {
			continue
		}
		execute(t, admin, resetBoxes)
		if err := pattern.run(db); err != nil {
			t.Errorf("%s, outside a handler: %v", pattern.name, err)
		}
		written := query(t, admin, everyRow)
		if written == initial {
			t.Errorf("%s wrote no rows", pattern.name)
		}
		for _, passContext := range []bool{true, false} {
			if pattern.name == goroutines && !passContext {
				continue // Their writes are refused: see TestAwaitedGoroutineWithoutHandlerContextIsRefused.
			}
			for failure, want := range map[error]string{nil: written, errors.New("the handler failed"): initial} {
				execute(t, admin, resetBoxes)
				_, err := idempotency.Do(db, "s", pattern.name, nil, func(tx *gorm.DB) error {
					handle := db
					if passContext {
						handle = db.WithContext(tx.Statement.Context)
					}
					return errors.Join(pattern.run(handle), failure)
				})
				name := fmt.Sprintf("%s, handler's context %t, failure %v", pattern.name, passContext, failure)
				if !errors.Is(err, failure) {
					t.Errorf("%s: got %v, want %v", name, err, failure)
				}
				if got := query(t, admin, everyRow); got != want {
					t.Errorf("%s: got rows\n%s\nwant\n%s", name, got, want)
				}
				if got := query(t, admin, "SELECT count(*) = 1 FROM idempotency_keys"); got != fmt.Sprint(failure == nil) {
					t.Errorf("%s: key stored: got %s, want %t", name, got, failure == nil)
				}
			}
		}
	}
}
