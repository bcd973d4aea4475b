package stores_test

import (
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"net/http/httptest"
	"strings"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// GORM's logger for slog does not format a message. It attaches the arguments as data.
func TestSlogGetsWholeMessages(t *testing.T) {
	forEachBackend(t, sqliteMemoryBackends, func(t *testing.T, b backend) {
		var output strings.Builder
		db, _ := b.open(t)
		structured := slog.New(slog.NewJSONHandler(&output, nil))
		db = db.Session(&gorm.Session{Logger: logger.NewSlogLogger(structured, logger.Config{LogLevel: logger.Warn})})

		for event, handle := range []func(*gorm.DB, webhook.Event) error{
			func(*gorm.DB, webhook.Event) error { return errors.New("no such order") },
			func(*gorm.DB, webhook.Event) error { return errors.New("the disk is 100% full") },
			func(tx *gorm.DB, _ webhook.Event) error {
				return idempotency.AfterCommit(tx, func(context.Context) { panic("cannot mail alice@example.com") })
			},
		} {
			endpoint := webhook.Handler(db, webhook.GitHub("secret"), handle)
			endpoint.ServeHTTP(httptest.NewRecorder(), gormtest.GitHub(event).Request("secret"))
		}

		var messages string
		for line := range strings.Lines(output.String()) {
			var record struct {
				Msg string `json:"msg"`
			}
			requireNoError(t, json.Unmarshal([]byte(line), &record))
			messages += record.Msg + "\n"
		}
		for _, want := range []string{`of source "github"`, "no such order", "% full", "an AfterCommit function panicked with a value of type string"} {
			if !strings.Contains(messages, want) {
				t.Errorf("got the messages %q, want %q", messages, want)
			}
		}
		if strings.Contains(output.String(), "alice") {
			t.Errorf("the log has the panic's value: %s", &output)
		}
	})
}
