//go:build exhaustive

package gormtest_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestToolsTreatAddLikeAnyWrite(t *testing.T) {
	t.Parallel()
	mail := func(event int) inbox.Message {
		return inbox.Message{Source: "mail", ID: fmt.Sprint(event), Body: []byte{0, 0xff}}
	}
	inside := func(in *inbox.Inbox) gormtest.Deliver {
		return func(_ context.Context, db *gorm.DB, event int) (any, error) {
			return idempotency.Do(db, "shop", fmt.Sprint(event), nil, func(tx *gorm.DB) error { return in.Add(tx, mail(event)) })
		}
	}
	afterCommit := func(in *inbox.Inbox) gormtest.Deliver {
		return func(_ context.Context, db *gorm.DB, event int) (any, error) {
			result, err := idempotency.Do(db, "shop", fmt.Sprint(event), nil, func(*gorm.DB) error { return nil })
			if err != nil || result.Replayed {
				return result, err
			}
			return result, in.Add(db, mail(event))
		}
	}
	opts := []gormtest.Option{gormtest.WithEvents(3), gormtest.WithTimeout(2 * time.Minute)}

	testdb.Each(t, func(t *testing.T) {
		assertToolReports(t, func(t testing.TB, db *gorm.DB, in *inbox.Inbox) { gormtest.Hammer(t, db, inside(in), opts...) })
		assertToolReports(t, func(t testing.TB, db *gorm.DB, in *inbox.Inbox) { gormtest.CrashPoints(t, db, inside(in), opts...) })
		assertToolReports(t, func(t testing.TB, db *gorm.DB, in *inbox.Inbox) {
			gormtest.CrashPoints(t, db, afterCommit(in), opts...)
		},
			"rows changed in event_keys_inbox outside the handler's transaction")
		assertToolReports(t, func(t testing.TB, db *gorm.DB, in *inbox.Inbox) {
			gormtest.RequireSingleConn(t, gormtest.Record(t, db).DB(), func(db *gorm.DB) error {
				_, err := inside(in)(t.Context(), db, 1)
				return err
			}, opts...)
		})
	})
}
