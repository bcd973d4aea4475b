package stores_test

import (
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/DATA-DOG/go-sqlmock"
	"gorm.io/driver/sqlite"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func TestMockDialectIsDetected(t *testing.T) {
	type fixture struct{ sqlmock.Sqlmock }
	eachMock(t, func(t *testing.T, d mockDialect) {
		db, mock := d.open(t, sqlmock.QueryMatcherRegexp)
		requireNoError(t, db.Use(idempotency.New(idempotency.Config{})))
		for _, mock := range []sqlmock.Sqlmock{mock, &fixture{Sqlmock: mock}} {
			won := gormtest.Expect(mock).Claim("shop", "e").Won()
			d.expectOrder(mock, "e")
			won.Commits()
			_, err := idempotency.Wrap(db).Idempotent("shop", "e", nil, createOrder("e"))
			requireNoError(t, err)
			requireNoError(t, mock.ExpectationsWereMet())
		}
	})
}

func TestMockPluginRegisteredLate(t *testing.T) {
	eachMock(t, func(t *testing.T, d mockDialect) {
		db, mock := d.open(t, sqlmock.QueryMatcherRegexp)
		gormtest.Expect(mock).Claim("shop", "e").Won().Commits()
		if db.Name() != "postgres" {
			defer func() {
				if got := fmt.Sprint(recover()); !strings.Contains(got, "db.Use before calling gormtest.Expect") {
					t.Errorf("got %s, want a panic that names the fix", got)
				}
			}()
		}
		requireNoError(t, db.Use(idempotency.New(idempotency.Config{})))
		_, err := idempotency.Do(db, "shop", "e", nil, noWrites)
		requireNoError(t, err)
	})
}

func TestMockRejectsDialectorWithoutConn(t *testing.T) {
	t.Parallel()
	for _, dialector := range []gorm.Dialector{nil, sqlite.Open(":memory:")} {
		assertToolFailure(t, "set Conn", func(t testing.TB) {
			gormtest.NewMockWith(t, func(gorm.ConnPool) gorm.Dialector { return dialector })
		})
	}
}

// The SQL that the other tests expect under the mock is what the dialectors generate for a real SQLite.
func TestMockInsertMatchesSQLite(t *testing.T) {
	forEachBackend(t, sqliteMemoryBackends, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		if got := db.Session(&gorm.Session{DryRun: true}).Create(&Order{}).Statement.SQL.String(); got != returningInsert {
			t.Errorf("got %s, want %s", got, returningInsert)
		}
	})
}

func TestMockWebhook(t *testing.T) {
	eachMock(t, func(t *testing.T, d mockDialect) {
		db, mock := gormtest.NewMockWith(t, d.dialector)
		endpoint := webhook.Handler(db, webhook.Stripe("secret"), func(tx *gorm.DB, event webhook.Event) error {
			return errors.Join(createOrder(event.ID)(tx), idempotency.Respond(tx, http.StatusCreated, 7))
		})
		event := gormtest.Stripe(1, 1)
		claim := gormtest.Expect(mock).Claim(event.Source, event.EventID)
		won := claim.Won()
		d.expectOrder(mock, event.EventID)
		won.Responds(http.StatusCreated, 7).Commits()
		claim.Replayed(http.StatusCreated, 7)
		claim.Mismatch()

		for _, want := range []string{"201 ", "201 true", "422 "} {
			response := httptest.NewRecorder()
			endpoint.ServeHTTP(response, event.Request("secret"))
			if got := fmt.Sprint(response.Code, " ", response.Header().Get("Idempotent-Replayed")); got != want {
				t.Errorf("got %q, want %q", got, want)
			}
		}
	})
}

// These are the statements that the godoc of gormtest.Expect tells a test to expect itself.
func TestMockHandlerUsesOuterHandleAfterError(t *testing.T) {
	eachMock(t, func(t *testing.T, d mockDialect) {
		db, mock := gormtest.NewMockWith(t, d.dialector)
		done := sqlmock.NewResult(0, 0)
		won := gormtest.Expect(mock).Claim("shop", "e").Won()
		mock.ExpectExec(mockWrite).WillReturnError(gorm.ErrDuplicatedKey)
		switch db.Name() {
		case "mysql":
			mock.ExpectExec("SAVEPOINT idempotency_alive").WillReturnResult(done)
			mock.ExpectExec("RELEASE SAVEPOINT idempotency_alive").WillReturnResult(done)
		case "sqlite":
			mock.ExpectExec("BEGIN").WillReturnError(errors.New("cannot start a transaction within a transaction"))
		}
		mock.ExpectExec("SAVEPOINT idempotency_1").WillReturnResult(done)
		d.expectOrder(mock, "e")
		won.Commits()
		_, err := idempotency.Do(db, "shop", "e", nil, func(tx *gorm.DB) error {
			assertError(t, emptyCarts(tx), gorm.ErrDuplicatedKey, "")
			return createOrder("e")(db)
		})
		requireNoError(t, err)
	})
}

// A wrong handler fails the test even if the test ignores the error of the call.
func TestMockFindsWrongHandlers(t *testing.T) {
	type steps []func(*gorm.DB) error
	const unmet = "unmet SQL expectation"
	write := createOrder("e")
	respond := respondWith(201, 7)
	cases := map[string]struct {
		source  string
		event   string
		handler steps
		failure string
	}{
		"correct":      {source: "shop", event: "e", handler: steps{write, respond}, failure: ""},
		"wrong source": {source: "bank", event: "e", handler: steps{write, respond}, failure: unmet},
		"wrong event":  {source: "shop", event: "f", handler: steps{write, respond}, failure: unmet},
		"no write":     {source: "shop", event: "e", handler: steps{respond}, failure: unmet},
		"wrong write":  {source: "shop", event: "e", handler: steps{createOrder("f"), respond}, failure: unmet},
		"extra write":  {source: "shop", event: "e", handler: steps{write, write, respond}, failure: unmet},
		"no response":  {source: "shop", event: "e", handler: steps{write}, failure: unmet},
		"wrong status": {source: "shop", event: "e", handler: steps{write, respondWith(200, 7)}, failure: unmet},
		"wrong body":   {source: "shop", event: "e", handler: steps{write, respondWith(201, 8)}, failure: unmet},
		"error":        {source: "shop", event: "e", handler: steps{write, respond, rejects}, failure: unmet},
	}
	eachMock(t, func(t *testing.T, d mockDialect) {
		for name, c := range cases {
			t.Run(name, func(t *testing.T) {
				assertToolFailure(t, c.failure, func(t testing.TB) {
					db, mock := gormtest.NewMockWith(t, d.dialector)
					won := gormtest.Expect(mock).Claim("shop", "e").Won()
					d.expectOrder(mock, "e")
					won.Responds(201, 7).Commits()
					_, _ = idempotency.Do(db, c.source, c.event, nil, func(tx *gorm.DB) (err error) {
						for _, step := range c.handler {
							err = errors.Join(err, step(tx))
						}
						return err
					})
				})
			})
		}
		t.Run("unexpected response", func(t *testing.T) {
			assertToolFailure(t, unmet, func(t testing.TB) {
				db, mock := gormtest.NewMockWith(t, d.dialector)
				gormtest.Expect(mock).Claim("shop", "e").Won().Commits()
				_, _ = idempotency.Do(db, "shop", "e", nil, respond)
			})
		})
		t.Run("unexpected success", func(t *testing.T) {
			assertToolFailure(t, "got COMMIT, want ROLLBACK|expects RollsBack", func(t testing.TB) {
				db, mock := gormtest.NewMockWith(t, d.dialector)
				gormtest.Expect(mock).Claim("shop", "e").Won().RollsBack()
				_, _ = idempotency.Do(db, "shop", "e", nil, noWrites)
			})
		})
		t.Run("unexpected success after a rejected statement", func(t *testing.T) {
			assertToolFailure(t, "want ROLLBACK|expects RollsBack", func(t testing.TB) {
				db, mock := gormtest.NewMockWith(t, d.dialector)
				gormtest.Expect(mock).Claim("shop", "fails").Won().RollsBack()
				_, _ = idempotency.Do(db, "shop", "fails", nil, func(tx *gorm.DB) error { return tx.Exec("DELETE FROM carts").Error })
				gormtest.Expect(mock).Claim("shop", "e").Won().RollsBack()
				_, _ = idempotency.Do(db, "shop", "e", nil, noWrites)
			})
		})
	})
}
