package released

import (
	"database/sql"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/webhook"
)

const webhookSecret = "whsec_1"

// startServices starts the servers that a command line refers to as $ENDPOINT or $MYSQL_DSN, and returns the
// environment variables for them.
func startServices(t *testing.T, line string) (environment []string) {
	if strings.Contains(line, "$ENDPOINT") {
		environment = append(environment, "ENDPOINT="+startEndpoint(t), "IDEMPOTENCY_SECRET="+webhookSecret)
	}
	if strings.Contains(line, "$MYSQL_DSN") {
		environment = append(environment, "MYSQL_DSN="+mysqlWithKey(t))
	}
	return environment
}

// startEndpoint returns the URL of a new webhook receiver.
func startEndpoint(t *testing.T) string {
	db := gormtest.Open(t)
	accept := func(*gorm.DB, webhook.Event) error { return nil }
	mux := http.NewServeMux()
	mux.Handle("POST /webhooks/stripe", webhook.Handler(db, webhook.Stripe(webhookSecret), accept))
	mux.Handle("POST /webhooks/github", webhook.Handler(db, webhook.GitHub(webhookSecret), accept))
	server := httptest.NewServer(mux)
	t.Cleanup(server.Close)
	return server.URL
}

// mysqlWithKey returns the DSN of a new, migrated database with one key. The test server does not flush commits to
// disk, so doctor reports a finding.
func mysqlWithKey(t *testing.T) string {
	db := newMySQL(t)
	pool, err := db.DB.DB()
	requireNoError(t, err)
	requireNoError(t, migrations.Up(t.Context(), pool))
	requireNoError(t, db.Use(idempotency.New(idempotency.Config{Isolation: sql.LevelReadCommitted})))
	_, err = idempotency.Do(db.DB, "stripe", "evt_1", nil, func(tx *gorm.DB) error {
		return idempotency.Respond(tx, http.StatusOK, "ok")
	})
	requireNoError(t, err)
	return db.dsn
}
