package compat_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/plugin/dbresolver"
	"gorm.io/plugin/opentelemetry/tracing"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
)

// The handler's statements are traced as usual, inside the caller's span. The plugin's statements bypass GORM's
// callbacks, so traces contain neither the payload nor the response.
func TestTracingShowsTheHandlersStatements(t *testing.T) {
	t.Parallel()
	exporter := tracetest.NewInMemoryExporter()
	provider := trace.NewTracerProvider(trace.WithSyncer(exporter))
	db := openWithOrders(t, gormtest.DSN(t), gorm.Config{})
	requireNoError(t, db.Use(tracing.NewPlugin(tracing.WithTracerProvider(provider), tracing.WithoutMetrics())))
	ctx, span := provider.Tracer("test").Start(t.Context(), "delivery")
	_, err := idempotency.Do(db.WithContext(ctx), "s", "evt", []byte("SECRET"), func(tx *gorm.DB) error {
		return errors.Join(tx.Create(&order{Event: "evt"}).Error, idempotency.Respond(tx, 200, "SECRET"))
	})
	requireNoError(t, err)
	span.End()
	created := 0
	for _, s := range exporter.GetSpans() {
		text := fmt.Sprint(s.Name, s.Attributes)
		if strings.Contains(text, "SECRET") {
			t.Errorf("a span contains the payload or the response: %s", text)
		}
		if strings.Contains(text, "INSERT INTO") && s.Parent.SpanID() == span.SpanContext().SpanID() {
			created++
		}
	}
	if created != 1 {
		t.Errorf("got %d spans for the handler's INSERT in the caller's trace, want 1", created)
	}
}

// With dbresolver, all statements of the plugin and of a handler go to the source, inside and outside transactions,
// with global and with per-table resolvers. The replica lacks the tables, so a query on it would fail.
func TestResolverRoutesToTheSource(t *testing.T) {
	t.Parallel()
	replica := gormtest.DSN(t)
	execute(t, connect(t, replica), "DROP TABLE idempotency_keys")
	for name, tables := range map[string][]any{"all tables": nil, "idempotency_keys": {"idempotency_keys"}, "orders": {&order{}}} {
		for _, prepared := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, PrepareStmt %t", name, prepared), func(t *testing.T) {
				t.Parallel()
				db := openWithOrders(t, gormtest.DSN(t), gorm.Config{PrepareStmt: prepared})
				requireNoError(t, db.Use(dbresolver.Register(dbresolver.Config{Replicas: []gorm.Dialector{postgres.Open(replica)}}, tables...)))
				_, err := idempotency.Do(db, "s", "evt", nil, func(tx *gorm.DB) error {
					withContext := db.WithContext(tx.Statement.Context)
					return errors.Join(tx.Create(&order{Event: "evt"}).Error,
						tx.Clauses(dbresolver.Read).Take(&order{}).Error,
						withContext.Take(&order{}).Error, withContext.Create(&order{Event: "context"}).Error)
				})
				requireNoError(t, err)
				redeliver := func(db *gorm.DB) error {
					_, err := idempotency.Do(db, "s", "evt", nil, mustNotRun(t))
					_, lookup := idempotency.Lookup(t.Context(), db, "s", "evt")
					return errors.Join(err, lookup, idempotency.CheckSchema(t.Context(), db))
				}
				source := db.Clauses(dbresolver.Write).Session(&gorm.Session{})
				requireNoError(t, errors.Join(redeliver(db), redeliver(source), db.Transaction(redeliver), source.Transaction(redeliver)))
				requireNoError(t, idempotency.Forget(t.Context(), db, "s", "evt"))
			})
		}
	}
}

// A call on one of dbresolver's sources belongs to that database, and not to the one that the handle was opened with.
func TestHandlerOnAResolverSourceKeepsItsDatabase(t *testing.T) {
	t.Parallel()
	archiveDSN := gormtest.DSN(t)
	inArchive := openWithOrders(t, archiveDSN, gorm.Config{})
	db := openWithOrders(t, gormtest.DSN(t), gorm.Config{})
	requireNoError(t, db.Use(dbresolver.Register(dbresolver.Config{Sources: []gorm.Dialector{postgres.Open(archiveDSN)}}, "archive")))
	archive := db.Clauses(dbresolver.Use("archive"), dbresolver.Write).Session(&gorm.Session{})

	_, err := idempotency.Do(archive, "s", "evt", nil, func(*gorm.DB) error { return db.Create(&order{Event: "main"}).Error })
	if !errors.Is(err, idempotency.ErrRefused) {
		t.Errorf("a write to the main database: got %v, want ErrRefused", err)
	}
	_, err = idempotency.Do(archive, "s", "evt", nil, func(*gorm.DB) error { return archive.Create(&order{Event: "archive"}).Error })
	requireNoError(t, err)
	var events []string
	requireNoError(t, inArchive.Model(&order{}).Pluck("event", &events).Error)
	if fmt.Sprint(events) != "[archive]" {
		t.Errorf("got the rows %q in the archive, want only its own", events)
	}
}

// dbresolver leaves a table without a resolver on its handle's pool, which need not be the one in the Config.
func TestResolverDoesNotMoveAnotherPoolsWrite(t *testing.T) {
	t.Parallel()
	dsn := gormtest.DSN(t)
	db := openWithOrders(t, dsn, gorm.Config{})
	requireNoError(t, db.Use(dbresolver.Register(dbresolver.Config{Replicas: []gorm.Dialector{postgres.Open(dsn)}}, "reports")))
	other := db.WithContext(t.Context())
	other.Statement.ConnPool = connect(t, gormtest.DSN(t))

	_, err := idempotency.Do(db, "s", "evt", nil, func(*gorm.DB) error { return other.Create(&order{Event: "other"}).Error })
	if !errors.Is(err, idempotency.ErrRefused) {
		t.Errorf("got %v, want ErrRefused", err)
	}
}

// FindInBatches passes on the pool of its table, which here is a second one on the same database.
func TestWriteThatInheritsAResolverSourceIsRejected(t *testing.T) {
	t.Parallel()
	type event struct{ ID string }
	dsn := gormtest.DSN(t)
	db := openWithOrders(t, dsn, gorm.Config{})
	requireNoError(t, db.Exec("CREATE TABLE events AS SELECT 'evt' AS id").Error)
	requireNoError(t, db.Use(dbresolver.Register(dbresolver.Config{Sources: []gorm.Dialector{postgres.Open(dsn)}}, "events")))

	write := func(batch *gorm.DB, _ int) error { return batch.Create(&order{Event: "evt"}).Error }
	_, err := idempotency.Do(db, "s", "evt", nil, func(*gorm.DB) error { return db.FindInBatches(&[]event{}, 10, write).Error })
	if !errors.Is(err, idempotency.ErrRefused) || !strings.Contains(err.Error(), resolverAdvice) {
		t.Errorf("got %v, want ErrRefused with the advice", err)
	}
	assertVisibleOrders(t, db, 0)
}

// The parent's source is another database, but the preloaded table has no resolver, and is in the handler's.
func TestPreloadFromAResolverSourceSeesTheHandlersWrites(t *testing.T) {
	t.Parallel()
	type event struct {
		ID     string
		Orders []order `gorm:"foreignKey:Event"`
	}
	sourceDSN := gormtest.DSN(t)
	source := openWithOrders(t, sourceDSN, gorm.Config{})
	requireNoError(t, source.Exec("CREATE TABLE events AS SELECT 'evt' AS id").Error)
	db := openWithOrders(t, gormtest.DSN(t), gorm.Config{})
	requireNoError(t, db.Use(dbresolver.Register(dbresolver.Config{Sources: []gorm.Dialector{postgres.Open(sourceDSN)}}, "events")))

	var found event
	_, err := idempotency.Do(db, "s", "evt", nil, func(tx *gorm.DB) error {
		return errors.Join(tx.Create(&order{Event: "evt"}).Error, db.Preload("Orders").Take(&found).Error)
	})
	if err != nil || len(found.Orders) != 1 {
		t.Errorf("got %+v, %v; want one order", found, err)
	}
}
