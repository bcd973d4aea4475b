package gen

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/gen/model"
	"github.com/gorm-idempotency/idempotency/tests/gen/otherstore"
	"github.com/gorm-idempotency/idempotency/tests/gen/query"
)

var errRollback = errors.New("rollback requested by the test")

var forUpdate = clause.Locking{Strength: "UPDATE"}

func TestQueriesCommitAndRollBackWithTheEvent(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, idempotency.Config{})
		q := query.Use(db)
		for want, result := range []error{errRollback, nil} {
			err := deliver(db, func(tx *gorm.DB) error {
				ctx := t.Context()
				begun := q.Begin()
				requireNoError(t, errors.Join(begun.Note.WithContext(ctx).Create(&model.Note{}), begun.Commit()))
				requireNoError(t, q.Transaction(func(q *query.Query) error { return q.Note.WithContext(ctx).Create(&model.Note{}) }))
				requireNoError(t, q.Note.WithContext(ctx).Create(&model.Note{}))
				requireNoError(t, q.Note.WithContext(ctx).Insert("a"))
				requireNoError(t, query.Use(tx).Note.WithContext(ctx).Create(&model.Note{}))
				return result
			})
			if !errors.Is(err, result) {
				t.Errorf("got error %v, want %v", err, result)
			}
			assertNotes(t, db, int64(5*want))
		}
	})
}

func TestRejectionNamesTheApplicationsLine(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, idempotency.Config{})
		other := openDB(t, idempotency.Config{})
		q := query.Use(other)
		// Each case writes to the other database, and returns the position that the rejection must contain.
		for name, write := range map[string]func(ctx context.Context) (string, error){
			"through a generated method": func(ctx context.Context) (string, error) {
				return here(), q.Note.WithContext(ctx).Create(&model.Note{})
			},
			"directly with gen": func(ctx context.Context) (string, error) {
				return here(), errorOf(q.Note.WithContext(ctx).Where(q.Note.ID.Eq(1)).Update(q.Note.Text, "a"))
			},
			"through two generated methods": func(ctx context.Context) (string, error) {
				_, _, err := q.Note.WithContext(ctx).Clauses(forUpdate).FindByPage(0, 1)
				return linesAbove(1), err
			},
			"with a template, which calls GORM itself": func(ctx context.Context) (string, error) {
				return "/query/notes.gen.go:", q.Note.WithContext(ctx).Insert("a")
			},
			"in another generator's code": func(ctx context.Context) (string, error) {
				return "/otherstore/store.gen.go:", otherstore.AddWithGORM(ctx, other)
			},
			"with gen, in another generator's code": func(ctx context.Context) (string, error) {
				return "/otherstore/store.gen.go:", otherstore.AddWithGen(ctx, other)
			},
		} {
			var want string
			err := deliver(db, func(tx *gorm.DB) (err error) {
				want, err = write(tx.Statement.Context)
				return err
			})
			var rejection *idempotency.RefusedError
			if !errors.As(err, &rejection) || !strings.Contains(rejection.Caller, want) {
				t.Errorf("%s: got error %v, want a rejection at %s", name, err, want)
			}
		}
	})
}

func TestEachEscapedWriteIsLogged(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		log := &warnings{Interface: logger.Discard}
		db := openDB(t, idempotency.Config{ContextOnly: true}).Session(&gorm.Session{Logger: log})
		notes := query.Use(db).Note.WithContext(context.Background())
		var lines []string
		requireNoError(t, deliver(db, func(*gorm.DB) error {
			first := notes.Create(&model.Note{})
			second := notes.Create(&model.Note{})
			lines = []string{linesAbove(2), linesAbove(1)}
			return errors.Join(first, second)
		}))
		if !slices.EqualFunc(log.lines, lines, strings.Contains) {
			t.Errorf("got the warnings %q, want one for each of %q", log.lines, lines)
		}
	}, testdb.RowLocks)
}

func TestIgnoredExpiredWriteFailsTheDelivery(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, idempotency.Config{})
		q := query.Use(db)
		expired, cancel := context.WithDeadline(t.Context(), time.Time{})
		defer cancel()

		err := deliver(db, func(*gorm.DB) error {
			_ = q.Note.WithContext(expired).Create(&model.Note{Text: "lost"})
			return q.Note.WithContext(t.Context()).Create(&model.Note{Text: "unrelated"})
		})
		if !errors.Is(err, context.DeadlineExceeded) {
			t.Fatalf("got error %v, want the expired write's", err)
		}
		assertNotes(t, db, 0)
	})
}

func TestRecorderNamesTheApplicationsLine(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		recorder := gormtest.Record(t, openDB(t, idempotency.Config{}))
		requireNoError(t, query.Use(recorder.DB()).Note.WithContext(t.Context()).Create(&model.Note{}))
		want := []string{linesAbove(1)}

		var got []string
		for _, statement := range recorder.Statements() {
			if strings.HasPrefix(statement.Text, "INSERT") {
				got = append(got, statement.Caller)
			}
		}
		if !slices.EqualFunc(got, want, strings.Contains) {
			t.Errorf("got the callers %q, want %q", got, want)
		}
	})
}

func TestPanicStackBeginsWithTheApplication(t *testing.T) {
	t.Parallel()
	var want string
	defer func() {
		_ = recover()
		application, origin, _ := strings.Cut(gormconn.PanicStack(), "The panic began in:")
		if !strings.Contains(application, want) || strings.Contains(application, "gorm.io/gen") || !strings.Contains(origin, "gorm.io/gen") {
			t.Errorf("got the application's frames\n%s\nand the origin\n%s\nwant %s, and gorm.io/gen", application, origin, want)
		}
	}()
	withoutDatabase := new(query.Query)
	want = linesBelow(1)
	_ = withoutDatabase.Note.WithContext(t.Context())
}

func openDB(t *testing.T, config idempotency.Config) *gorm.DB {
	t.Helper()
	db, err := gorm.Open(testdb.Of(t).Dialector(testdb.Of(t).DSN(t)), &gorm.Config{Logger: logger.Discard})
	requireNoError(t, err)
	pool, err := db.DB()
	requireNoError(t, err)
	t.Cleanup(func() { _ = pool.Close() })
	requireNoError(t, errors.Join(db.Use(idempotency.New(testdb.Configure(t, config))), db.AutoMigrate(&model.Note{})))
	return db
}

func deliver(db *gorm.DB, handler func(*gorm.DB) error) error {
	_, err := idempotency.Do(db, "s", "e", nil, handler)
	return err
}

func here() string { return callersLine(0) }

func linesAbove(lines int) string { return callersLine(-lines) }

func linesBelow(lines int) string { return callersLine(lines) }

// callersLine returns the position from which the caller was called, moved down by offset lines.
func callersLine(offset int) string {
	_, file, line, _ := runtime.Caller(2)
	return fmt.Sprintf("%s:%d", file, line+offset)
}

func errorOf[T any](_ T, err error) error { return err }

// warnings is a logger that keeps its warnings.
type warnings struct {
	logger.Interface

	mu    sync.Mutex
	lines []string
}

func (w *warnings) Warn(_ context.Context, message string, args ...any) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.lines = append(w.lines, fmt.Sprintf(message, args...))
}

func assertNotes(t *testing.T, db *gorm.DB, want int64) {
	t.Helper()
	var got int64
	if err := db.Model(&model.Note{}).Count(&got).Error; err != nil || got != want {
		t.Errorf("got %d notes and error %v, want %d", got, err, want)
	}
}

func requireNoError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
