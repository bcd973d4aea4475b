//go:build exhaustive

package adoption

import (
	"context"
	"database/sql"
	"fmt"
	"runtime"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// The testing page asks for one kind of event in each database, because CrashPoints compares every event with event 1.
func TestCrashPointsNeedsOneKindOfEvent(t *testing.T) {
	t.Parallel()
	addGuest := func(tx *gorm.DB) error { return tx.Create(&Guest{}).Error }
	addFunds := func(tx *gorm.DB) error { return credit(tx, 1, 10) }
	testdb.Each(t, func(t *testing.T) {
		open := func() *gorm.DB {
			d := newDatabase(t)
			d.reset()
			return newApplication(t, d, sql.LevelDefault).gormDB
		}
		gormtest.CrashPoints(t, open(), deliverInTurn(addGuest))
		gormtest.CrashPoints(t, open(), deliverInTurn(addFunds))

		gormDB := open()
		mixed := &fatalRecorder{TB: t}
		ended := make(chan struct{})
		go func() {
			defer close(ended)
			gormtest.CrashPoints(mixed, gormDB, deliverInTurn(addGuest, addFunds))
		}()
		<-ended
		if !strings.Contains(mixed.failure, "as without a crash") {
			t.Errorf("with two kinds of event, got the failure %q, want a difference from event 1", mixed.failure)
		}
	})
}

// deliverInTurn gives each event the next of the handlers.
func deliverInTurn(handlers ...func(*gorm.DB) error) gormtest.Deliver {
	return func(ctx context.Context, gormDB *gorm.DB, event int) (any, error) {
		return idempotency.Wrap(gormDB).WithContext(ctx).Idempotent("shop", fmt.Sprint("evt_", event), nil, handlers[event%len(handlers)])
	}
}

// fatalRecorder ends its goroutine without failing the test.
type fatalRecorder struct {
	testing.TB

	failure string
}

func (r *fatalRecorder) Fatalf(format string, args ...any) {
	r.failure = fmt.Sprintf(format, args...)
	runtime.Goexit()
}
