package inbox_test

import (
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// Payment is the application's model in these tests. Crediting a payment inserts an order with the payment's ID.
type Payment struct {
	ID     string `gorm:"size:255"`
	Status string
}

// statusChange is the statement with which an application finishes a payment.
type statusChange func(db *gorm.DB, id, status string) (changed bool, err error)

func plainUpdate(db *gorm.DB, id, status string) (bool, error) {
	return true, db.Model(&Payment{ID: id}).Update("status", status).Error
}

// settle is an application's existing code, which has no transaction. It calls afterRead when it has seen the status.
func settle(db *gorm.DB, change statusChange, status string, afterRead func()) error {
	var payment Payment
	if err := db.Take(&payment).Error; err != nil {
		return err
	}
	afterRead()
	if payment.Status != "pending" {
		return nil
	}
	changed, err := change(db, payment.ID, status)
	if err != nil || !changed || status != "paid" {
		return err
	}
	return createOrder(db, payment.ID)
}

// paymentRace is a pending payment, and two versions of the application.
type paymentRace struct {
	*app

	old *gorm.DB
}

func newPaymentRace(t *testing.T) paymentRace {
	t.Helper()
	a, old := newCutOver(t)
	requireNoError(t, old.AutoMigrate(&Payment{}))
	requireNoError(t, old.Create(&Payment{ID: "p", Status: "pending"}).Error)
	return paymentRace{app: a, old: old}
}

// deliver runs existing code in a handler of the new version, through the application's own handle.
func (r paymentRace) deliver(id string, existing func(*gorm.DB) error) error {
	_, err := idempotency.Do(r.db, jobs, id, nil, func(tx *gorm.DB) error { return existing(r.db.WithContext(tx.Statement.Context)) })
	return err
}

// duringCredit credits the payment in the new version, with the recipe. It commits only when rival has read the payment.
func (r paymentRace) duringCredit(rival func(afterRead func()) error) {
	r.t.Helper()
	credit := newGate(r.t)
	wrapped := inBackground(func() error {
		return r.deliver("paid", func(db *gorm.DB) error {
			defer credit.pass()
			return settle(db, finishPayment, "paid", func() {})
		})
	})
	receive(r.t, credit.arrived)
	requireNoError(r.t, rival(credit.open))
	requireNoError(r.t, receive(r.t, wrapped))
}

func (r paymentRace) requirePayment(status string, credits int64) {
	r.t.Helper()
	var payment Payment
	requireNoError(r.t, r.old.Take(&payment).Error)
	requireEqual(r.t, "status", payment.Status, status)
	requireEqual(r.t, "credits", r.count("orders"), credits)
}

func TestStatusRecipeCreditsOnceAlongsideTheOldVersion(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, c := range []struct {
			name        string
			oldChange   statusChange
			oldStatus   string
			wantStatus  string
			wantCredits int64
		}{
			{"duplicate", finishPayment, "paid", "paid", 1},
			{"expiry", finishPayment, "failed", "paid", 1},

			// The manual therefore deploys the recipe first.
			{"duplicate, without the recipe in the old version", plainUpdate, "paid", "paid", 2},
			{"expiry, without the recipe in the old version", plainUpdate, "failed", "failed", 1},
		} {
			t.Run(c.name, func(t *testing.T) {
				r := newPaymentRace(t)
				r.duringCredit(func(afterRead func()) error { return settle(r.old, c.oldChange, c.oldStatus, afterRead) })
				r.requirePayment(c.wantStatus, c.wantCredits)
			})
		}
	})
}

// This test omits SQLite, where the handler takes the write lock before it reads, so no other writer can commit first.
func TestStatusRecipeStopsAHandlerThatWasOvertaken(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		r := newPaymentRace(t)
		overtake := func() { requireNoError(t, settle(r.old, finishPayment, "paid", func() {})) }
		requireNoError(t, r.deliver("paid", func(db *gorm.DB) error { return settle(db, finishPayment, "paid", overtake) }))
		r.requirePayment("paid", 1)
	}, testdb.RowLocks)
}

// This test omits SQLite, which runs one handler at a time.
func TestStatusRecipeStopsAnotherEvent(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		r := newPaymentRace(t)
		r.duringCredit(func(afterRead func()) error {
			return r.deliver("expired", func(db *gorm.DB) error { return settle(db, finishPayment, "failed", afterRead) })
		})
		r.requirePayment("paid", 1)
	}, testdb.RowLocks)
}

// finishPayment is a conditional UPDATE. It returns false unless the payment was pending.
func finishPayment(tx *gorm.DB, id, status string) (bool, error) {
	update := tx.Model(&Payment{}).Where("id = ? AND status = ?", id, "pending").Update("status", status)
	return update.RowsAffected == 1, update.Error
}
