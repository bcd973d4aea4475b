package inbox_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// oldMessage is a row of the outbox that is being replaced.
type oldMessage struct {
	ID   int64
	Name string
}

// twoOutboxes is an application that publishes the versions of one wallet, through its old outbox or the new one.
type twoOutboxes struct {
	*app

	published list[string]
}

func newTwoOutboxes(t *testing.T) *twoOutboxes {
	t.Helper()
	o := &twoOutboxes{app: newApp(t, setup{})}
	requireNoError(t, o.db.AutoMigrate(&oldMessage{}, &OutboxSwitch{}))
	requireNoError(t, o.db.Create(&OutboxSwitch{}).Error)
	o.exec("CREATE TABLE wallets (id integer PRIMARY KEY, version integer)")
	o.exec("INSERT INTO wallets VALUES (1, 0)")
	o.HandleExternal(jobs, func(_ context.Context, _ string, message inbox.Message) (func(*gorm.DB) error, error) {
		o.published.add(message.ID)
		return nil, nil
	})
	return o
}

// outboxWriter is the way in which one version of the application adds a message.
type outboxWriter func(*gorm.DB, inbox.Message) error

func addToOldOutbox(tx *gorm.DB, message inbox.Message) error {
	return tx.Create(&oldMessage{Name: message.ID}).Error
}

func (o *twoOutboxes) addToSelected(tx *gorm.DB, message inbox.Message) error {
	return enqueue(tx, o.Inbox, message, addToOldOutbox)
}

// changeWallet commits one change with each writer.
func (o *twoOutboxes) changeWallet(writers ...outboxWriter) (err error) {
	for _, add := range writers {
		err = errors.Join(err, o.db.Transaction(func(tx *gorm.DB) error {
			if err := tx.Exec("UPDATE wallets SET version = version + 1").Error; err != nil {
				return err
			}
			var version int
			if err := tx.Raw("SELECT version FROM wallets").Scan(&version).Error; err != nil {
				return err
			}
			return add(tx, inbox.Message{Source: jobs, ID: fmt.Sprint(version), OrderingKey: "wallet"})
		}))
	}
	return err
}

func (o *twoOutboxes) runOldWorker() {
	o.t.Helper()
	var messages []oldMessage
	requireNoError(o.t, o.db.Order("id").Find(&messages).Error)
	for _, message := range messages {
		o.published.add(message.Name)
		requireNoError(o.t, o.db.Delete(&message).Error)
	}
}

// switchUnderLoad sets the switch during concurrent changes. It leaves a backlog in both outboxes.
func (o *twoOutboxes) switchUnderLoad(to OutboxSwitch) {
	o.t.Helper()
	produce := func() error { return o.changeWallet(slices.Repeat([]outboxWriter{o.addToSelected}, 5)...) }
	first := inBackground(produce)
	second := inBackground(produce)
	requireNoError(o.t, o.changeWallet(o.addToSelected))
	o.exec("UPDATE outbox_switches SET use_new = ?", to.UseNew)
	requireNoError(o.t, errors.Join(o.changeWallet(o.addToSelected), receive(o.t, first), receive(o.t, second)))
	requireEqual(o.t, "both outboxes have messages", o.count("old_messages") > 0 && o.stats().Pending > 0, true)
}

func TestReplacingAnOutboxLosesNoMessage(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		o := newTwoOutboxes(t)
		requireNoError(t, o.changeWallet(addToOldOutbox, o.Add, addToOldOutbox, o.Add))
		o.runOldWorker()
		o.drain()
		// Without the switch, a rolling deploy changes the order, even though the old table is emptied first.
		requireList(t, "published", &o.published, "1", "3", "2", "4")
	})
}

func TestOutboxSwitchKeepsTheOrder(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		o := newTwoOutboxes(t)
		rollingDeploy := []outboxWriter{addToOldOutbox, o.addToSelected, addToOldOutbox, o.addToSelected}
		requireNoError(t, o.changeWallet(rollingDeploy...))
		o.switchUnderLoad(OutboxSwitch{UseNew: true})
		o.runOldWorker()
		o.drain()

		// Roll back.
		o.switchUnderLoad(OutboxSwitch{UseNew: false})
		o.drain()
		requireNoError(t, o.changeWallet(rollingDeploy...))
		o.runOldWorker()

		var changes int
		requireNoError(t, o.db.Raw("SELECT version FROM wallets").Scan(&changes).Error)
		var want []string
		for i := range changes {
			want = append(want, fmt.Sprint(i+1))
		}
		requireList(t, "published", &o.published, want...)
	})
}
