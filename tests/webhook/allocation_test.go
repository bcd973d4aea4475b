package webhook_test

import (
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"runtime"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// These tests are not parallel, because they count the allocations of the whole process.

var largeBody = `{"id":"a","event_id":"a","api_app_id":"A1","data":"` + strings.Repeat("x", 4<<20) + `"}`

// copiesOfLargeBody returns the memory that run allocates, as a multiple of the size of largeBody.
func copiesOfLargeBody(run func()) float64 {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	run()
	runtime.ReadMemStats(&after)
	return float64(after.TotalAlloc-before.TotalAlloc) / float64(len(largeBody))
}

func TestPresetsDoNotCopyTheBody(t *testing.T) {
	body := []byte(largeBody)
	for name, s := range senders {
		if s.sender.Verify == nil {
			continue
		}
		r := httptest.NewRequest(http.MethodPost, "/", nil)
		s.sign(r, "a", largeBody, time.Now())
		copies := copiesOfLargeBody(func() {
			if err := s.sender.Verify(r.Header, body); err != nil {
				t.Errorf("%s: %v", name, err)
			}
			if _, err := s.sender.ID(r.Header, body); err != nil {
				t.Errorf("%s: %v", name, err)
			}
		})
		if copies > 0.5 {
			t.Errorf("%s: got %.1f copies of the body, want none", name, copies)
		}
	}
}

func TestJSONDigestAllocatesOnlyTheCanonicalForm(t *testing.T) {
	body := []byte(largeBody)
	if copies := copiesOfLargeBody(func() { idempotency.JSONDigest().Sum(body) }); copies > 1.5 {
		t.Errorf("got %.1f copies of the body, want 1", copies)
	}
}

func TestIdempotencyKeyAllocatesNoMoreThanReadingTheBody(t *testing.T) {
	t.Run("sqlite", func(t *testing.T) { // The subtests of testdb.Each are parallel.
		protect := webhook.IdempotencyKey(open(t), sameOwner, webhook.MaxBody(int64(len(largeBody))))
		handler := protect(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusCreated) }))
		reading := copiesOfLargeBody(func() { io.ReadAll(strings.NewReader(largeBody)) })
		serving := copiesOfLargeBody(func() {
			if w := send(handler, http.MethodPost, "/?a=1", largeBody, "Idempotency-Key", "a"); w.Code != http.StatusCreated {
				t.Errorf("got status %d, want 201", w.Code)
			}
		})
		if serving > reading+0.5 {
			t.Errorf("got %.1f copies of the body, want the %.1f of io.ReadAll", serving, reading)
		}
	})
}

func TestFieldIDDoesNotCopyNestedObjects(t *testing.T) {
	body := []byte(`{"data":{"object":` + largeBody + `}}`)
	copies := copiesOfLargeBody(func() {
		if id, err := webhook.FieldID("/data/object/id")(nil, body); id != "a" {
			t.Errorf("got %q and %v, want a", id, err)
		}
	})
	if copies > 0.5 {
		t.Errorf("got %.1f copies of the body, want none", copies)
	}
}

// memoryAfterGC returns the statistics of a heap without garbage.
func memoryAfterGC() (stats runtime.MemStats) {
	runtime.GC()
	runtime.GC() // A sync.Pool keeps its contents for one more cycle.
	runtime.ReadMemStats(&stats)
	return stats
}

func TestIdempotencyKeyDoesNotKeepTheSQLOfWrites(t *testing.T) {
	t.Run("sqlite", func(t *testing.T) {
		const writes = 200
		padding := strings.Repeat("x", 100_000)
		db := open(t)
		statusBehind(byKey(db), writeThen(t, db, func(db *gorm.DB) error {
			before := memoryAfterGC()
			for i := range writes {
				if err := db.Exec("INSERT INTO payments (id) VALUES (?) /*"+padding+"*/", i).Error; err != nil {
					return err
				}
			}
			kept := int64(memoryAfterGC().HeapAlloc) - int64(before.HeapAlloc)
			if perWrite := kept / writes; perWrite > 10_000 {
				t.Errorf("got %d bytes kept for each write of %d, want at most 10000", perWrite, len(padding))
			}
			return nil
		}, withStatus(http.StatusCreated)))
	})
}

func TestRollbacksBehindIdempotencyKeyAllocateLinearly(t *testing.T) {
	errBadRow := errors.New("bad row")
	bytesPerRow := func(t *testing.T, rows int) uint64 {
		importRows := func(tx *gorm.DB) error {
			for i := range rows {
				err := tx.Transaction(func(tx *gorm.DB) error {
					if err := tx.Exec("INSERT INTO payments (id) VALUES (?)", i).Error; err != nil || i%2 == 0 {
						return err
					}
					return errBadRow
				})
				if err != nil && !errors.Is(err, errBadRow) {
					return err
				}
			}
			return nil
		}
		db := open(t)
		before := memoryAfterGC()
		statusBehind(byKey(db), writeThen(t, db, func(db *gorm.DB) error { return db.Transaction(importRows) }, withStatus(http.StatusCreated)))
		return (memoryAfterGC().TotalAlloc - before.TotalAlloc) / uint64(rows)
	}
	t.Run("sqlite", func(t *testing.T) {
		few := bytesPerRow(t, 200)
		many := bytesPerRow(t, 3000)
		if many > few*5/4 {
			t.Errorf("got %d bytes per row for 3000 rows, want about the %d for 200", many, few)
		}
	})
}
