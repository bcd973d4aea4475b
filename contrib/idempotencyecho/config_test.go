package idempotencyecho_test

import (
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/contrib/idempotencyecho"
	"github.com/gorm-idempotency/idempotency/internal/testrig/routersuite"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func TestInvalidConfigurationPanicsAtStartup(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := routersuite.Open(t, idempotency.Config{})
		withoutPlugin := &gorm.DB{Config: &gorm.Config{}}
		for name, configure := range map[string]func(){
			"no caller": func() { idempotencyecho.IdempotencyKey(db, nil) },
			"no plugin": func() { idempotencyecho.IdempotencyKey(withoutPlugin, customer) },
			"no sender": func() { idempotencyecho.EventID(db, webhook.Sender{}) },
		} {
			t.Run(name, func(t *testing.T) {
				defer func() {
					if recover() == nil {
						t.Error("got no panic")
					}
				}()
				configure()
			})
		}
	})
}
