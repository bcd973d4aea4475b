package inbox_test

import (
	"errors"
	"maps"
	"slices"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// These tests run the advice of docs/deploying.md on a duplicate check whose table is also the log of payloads.

// loggedDelivery is a row of the second table, which the check does not read.
type loggedDelivery struct {
	ID      uint
	Payload string
	Failure string
}

// checkThen returns a handler that records an event and its order, and then returns outcome.
func checkThen(check func(*gorm.DB, string) error, id string, outcome error) func(*gorm.DB) error {
	return func(tx *gorm.DB) error {
		if err := checkedOrder(check, id)(tx); err != nil {
			return err
		}
		return outcome
	}
}

// deliverWithLog inserts the payload before the call, and adds the error after it.
func deliverWithLog(db *gorm.DB, id, payload string, handler func(*gorm.DB) error) error {
	logged := loggedDelivery{Payload: payload}
	if err := db.Create(&logged).Error; err != nil {
		return err
	}
	_, err := idempotency.Do(db, jobs, id, []byte(payload), handler)
	if err != nil {
		return errors.Join(err, db.Model(&logged).Update("failure", err.Error()).Error)
	}
	return nil
}

func TestLogInASecondTableKeepsFailedAndSkippedEvents(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a, old := newCutOver(t)
		requireNoError(t, old.AutoMigrate(&loggedDelivery{}))

		for _, outcome := range []error{errHandler, idempotency.ErrSkip} {
			requireError(t, deliverWithLog(a.db, "e", "tea", checkThen(recordEvent, "e", outcome)), outcome)
			requireEqual(t, "rows of the check's table", a.count("processed_events"), 0)
		}
		requireNoError(t, deliverWithLog(a.db, "e", "tea", checkedOrder(recordEvent, "e")))
		a.requireOrders("e")

		var got []loggedDelivery
		requireNoError(t, a.db.Order("id").Find(&got).Error)
		want := []loggedDelivery{
			{ID: 1, Payload: "tea", Failure: errHandler.Error()},
			{ID: 2, Payload: "tea", Failure: idempotency.ErrSkip.Error()},
			{ID: 3, Payload: "tea"},
		}
		if !slices.Equal(got, want) {
			t.Errorf("got the log %v, want %v", got, want)
		}
	})
}

// This is the mistake that the page warns of, followed by its remedy.
func TestLogInTheTableOfTheCheckSkipsTheEventUntilItsRowIsRemoved(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a, _ := newCutOver(t)
		for name, check := range oldChecks {
			_, err := idempotency.Do(a.db, jobs, name, nil, checkThen(check, name, errHandler))
			requireError(t, err, errHandler)
			requireNoError(t, a.db.Create(&processedEvent{ID: name}).Error)

			_, err = idempotency.Do(a.db, jobs, name, nil, checkedOrder(check, name))
			requireError(t, err, idempotency.ErrSkip)
		}
		a.requireOrders()

		a.exec("DELETE FROM processed_events")
		for name, check := range oldChecks {
			_, err := idempotency.Do(a.db, jobs, name, nil, checkedOrder(check, name))
			requireNoError(t, err)
		}
		a.requireOrders(slices.Sorted(maps.Keys(oldChecks))...)
	})
}
