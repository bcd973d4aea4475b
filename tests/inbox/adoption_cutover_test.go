package inbox_test

import (
	"context"
	"fmt"
	"regexp"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// oldChecks has the usual duplicate checks of an application without keys. Each returns ErrSkip for a duplicate.
var oldChecks = map[string]func(*gorm.DB, string) error{
	"read and insert": recordEvent,
	"unique violation": func(tx *gorm.DB, id string) error {
		err := tx.Create(&processedEvent{ID: id}).Error
		if err != nil && uniqueViolation.MatchString(err.Error()) {
			return idempotency.ErrSkip
		}
		return err
	},
	"on conflict": func(tx *gorm.DB, id string) error {
		insert := tx.Clauses(clause.OnConflict{DoNothing: true}).Create(&processedEvent{ID: id})
		if insert.Error == nil && insert.RowsAffected == 0 {
			return idempotency.ErrSkip
		}
		return insert.Error
	},
}

var uniqueViolation = regexp.MustCompile("(?i)unique constraint|duplicate entry")

type processedEvent struct {
	ID string `gorm:"size:255"`
}

// newCutOver returns the new version of an application, and the old version's handle, which has no plugin.
func newCutOver(t *testing.T) (*app, *gorm.DB) {
	t.Helper()
	a := newApp(t, setup{})
	old, err := gorm.Open(testdb.Of(t).Dialector(a.dsn), &gorm.Config{Logger: logger.Discard})
	requireNoError(t, err)
	pool, err := old.DB()
	requireNoError(t, err)
	t.Cleanup(func() { _ = pool.Close() })
	requireNoError(t, old.AutoMigrate(&processedEvent{}))
	return a, old
}

func checkedOrder(check func(*gorm.DB, string) error, id string) func(*gorm.DB) error {
	return func(tx *gorm.DB) error {
		if err := check(tx, id); err != nil {
			return err
		}
		return createOrder(tx, id)
	}
}

func TestCutOverProcessesEachEventOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a, old := newCutOver(t)
		type handler = func(*gorm.DB) error
		placements := map[string]func(*gorm.DB, handler) error{
			"tx":              func(tx *gorm.DB, h handler) error { return h(tx) },
			"own handle":      func(tx *gorm.DB, h handler) error { return h(a.db.WithContext(tx.Statement.Context)) },
			"own transaction": func(tx *gorm.DB, h handler) error { return a.db.WithContext(tx.Statement.Context).Transaction(h) },
		}
		var events []string
		for shape, check := range oldChecks {
			for placement, run := range placements {
				toOld := func(id string) error { return old.Transaction(checkedOrder(check, id)) }
				toNew := func(id string) error {
					_, err := idempotency.Do(a.db, jobs, id, nil, func(tx *gorm.DB) error { return run(tx, checkedOrder(check, id)) })
					return err
				}
				events = append(events, deliverToBothVersions(t, shape+" on "+placement, toOld, toNew)...)
			}
		}
		a.requireOrders(events...)
	})
}

// deliverToBothVersions delivers events in both orders and concurrently, and returns their IDs.
func deliverToBothVersions(t *testing.T, prefix string, toOld, toNew func(id string) error) []string {
	t.Helper()
	deployed := prefix + ", deploy"
	requireNoError(t, toOld(deployed))
	requireEqual(t, deployed, idempotency.Decide(toNew(deployed)), idempotency.Ack)

	rolledBack := prefix + ", rollback"
	requireNoError(t, toNew(rolledBack))
	requireError(t, toOld(rolledBack), idempotency.ErrSkip)

	ids := []string{deployed, rolledBack}
	for i := range 5 {
		id := fmt.Sprint(prefix, ", concurrent ", i)
		ids = append(ids, id)
		oldResult := inBackground(func() error { return toOld(id) })
		newResult := inBackground(func() error { return toNew(id) })
		for _, err := range []error{receive(t, oldResult), receive(t, newResult)} {
			if idempotency.Decide(err) != idempotency.Ack { // The loser may need one retry.
				requireEqual(t, id, idempotency.Decide(toNew(id)), idempotency.Ack)
			}
		}
	}
	return ids
}

func TestCutOverRetriesAnEventThatTheOldVersionGaveUp(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a, old := newCutOver(t)
		requireNoError(t, recordEvent(old, "e"))
		_, err := idempotency.Do(a.db, jobs, "e", nil, checkedOrder(recordEvent, "e"))
		requireError(t, err, idempotency.ErrSkip)
		requireNoError(t, old.Delete(&processedEvent{ID: "e"}).Error)
		_, err = idempotency.Do(a.db, jobs, "e", nil, checkedOrder(recordEvent, "e"))
		requireNoError(t, err)
		a.requireOrders("e")
	})
}

func TestCutOverListsAnEventThatTheOldVersionWon(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a, old := newCutOver(t)
		requireNoError(t, old.Transaction(checkedOrder(recordEvent, "e")))
		// This is a handler that read the table just before the old version committed.
		_, err := idempotency.Do(a.db, jobs, "e", nil, func(tx *gorm.DB) error { return tx.Create(&processedEvent{ID: "e"}).Error })
		requireEqual(t, "decision", idempotency.Decide(err), idempotency.Retry)
		_, err = idempotency.Do(a.db, jobs, "e", nil, checkedOrder(recordEvent, "e"))
		requireError(t, err, idempotency.ErrSkip)
		a.requireOrders("e")
		requireEqual(t, "failures", a.count("idempotency_keys_failures"), 1)
	})
}

func TestCutOverChecksBeforeAnExternalCall(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a, old := newCutOver(t)
		requireNoError(t, recordEvent(old, "old"))
		var charged list[string]
		for _, id := range []string{"old", "new"} {
			charge := idempotency.WithBefore(func(ctx context.Context, _ string) error {
				var seen int64
				if err := a.db.WithContext(ctx).Model(&processedEvent{}).Where("id = ?", id).Count(&seen).Error; err != nil {
					return err
				}
				if seen > 0 {
					return idempotency.ErrSkip
				}
				charged.add(id)
				return nil
			})
			_, err := idempotency.Do(a.db, jobs, id, nil, checkedOrder(recordEvent, id), charge)
			requireEqual(t, id, idempotency.Decide(err), idempotency.Ack)
		}
		requireList(t, "charges", &charged, "new")
		a.requireOrders("new")
		requireEqual(t, "failures", a.count("idempotency_keys_failures"), 0)
	})
}
