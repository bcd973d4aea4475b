package decisions

import (
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// skipOrPlaceOrder skips the events whose ID starts with "skip".
func skipOrPlaceOrder(id string) func(*gorm.DB) error {
	if strings.HasPrefix(id, "skip") {
		return func(*gorm.DB) error { return idempotency.ErrSkip }
	}
	return fixture.PlaceOrder("e")
}

// stopAtFirstError is a loop over events that mistakes ErrSkip for a failure.
func stopAtFirstError(ids ...string) func(*gorm.DB) error {
	return func(tx *gorm.DB) error {
		for _, id := range ids {
			if err := fixture.ViaDo(tx, id, skipOrPlaceOrder(id)); err != nil {
				return err
			}
		}
		return nil
	}
}

func skipInBatch(tx *gorm.DB) ([]idempotency.BatchResult, error) {
	return idempotency.DoBatch(tx, "s", fixture.EventsOf("skip"), func(*gorm.DB, []idempotency.Event) error { return idempotency.ErrSkip })
}

// ownTransactions are the entry points whose call does not join a transaction.
var ownTransactions = []string{"Do", "DoBatch", "Handler", "EventID", "IdempotencyKey"}

func TestSkipInTheCallersTransactionIsNoAcknowledgement(t *testing.T) {
	t.Parallel()
	skip := func(*gorm.DB) error { return idempotency.ErrSkip }
	calls := map[string]func(*gorm.DB) error{
		"Do": stopAtFirstError("a", "skip", "b"),
		"DoValue": func(tx *gorm.DB) error {
			_, _, err := idempotency.DoValue(tx, "s", "e", nil, func(tx *gorm.DB) (int, error) { return 0, skip(tx) })
			return err
		},
		"DoBatch": func(tx *gorm.DB) error {
			_, err := skipInBatch(tx)
			return err
		},
		"BatchResult": func(tx *gorm.DB) error {
			results, _ := skipInBatch(tx)
			return results[0].Err
		},
		"Process": func(tx *gorm.DB) error {
			_, err := webhook.Process(tx, fixture.TrustedSender, webhook.Event{ID: "e"}, skip)
			return err
		},
	}
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for name, call := range calls {
			err := db.Transaction(call)
			response := httptest.NewRecorder()
			webhook.Error(response, httptest.NewRequest(http.MethodPost, "/", nil), err)
			if got := idempotency.Decide(err); got != idempotency.Retry || response.Code != http.StatusInternalServerError {
				t.Errorf("%s: got %s and status %d for %v, want a retry", name, got, response.Code, err)
			}
			fixture.AssertError(t, err, idempotency.ErrSkip)
		}
	})
}

func TestInboxRetriesAnInnerSkip(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{Logger: logs}})
		pool, err := db.DB()
		fixture.RequireNoError(t, err)
		fixture.RequireNoError(t, migrations.Up(t.Context(), pool, migrations.WithInbox()))
		fixture.RequireNoError(t, fixture.ViaInbox(db, func(in *inbox.Inbox) error {
			in.Handle("jobs", func(tx *gorm.DB, _ inbox.Message) error { return stopAtFirstError("skip", "a")(tx) })
			return in.Add(db, inbox.Message{Source: "jobs", ID: "e"})
		}))
		fixture.AssertWarnings(t, logs, "continue with the next event")
	})
}

// An endpoint responds only for its own event, and rolls nothing else back.
func TestEndpointInATransactionAcknowledgesItsOwnSkip(t *testing.T) {
	t.Parallel()
	fixture.EachOf(t, []string{"Handler", "EventID", "IdempotencyKey"}, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error { return enter(tx, "skip", skipOrPlaceOrder("skip")) }))
	})
}

func TestInnerSkipDoesNotAcknowledgeOtherEvents(t *testing.T) {
	t.Parallel()
	loops := map[string]func(*gorm.DB) error{
		"plain":      stopAtFirstError("a", "skip", "b"),
		"skip first": stopAtFirstError("skip", "a", "b"),
		"as a reason": func(tx *gorm.DB) error {
			return fmt.Errorf("%w: %w", idempotency.ErrSkip, stopAtFirstError("skip")(tx))
		},
		"with a reason":  func(tx *gorm.DB) error { return fmt.Errorf("%w: %w", stopAtFirstError("skip")(tx), os.ErrExist) },
		"batch's error":  func(tx *gorm.DB) error { _, err := skipInBatch(tx); return err },
		"batch's result": func(tx *gorm.DB) error { results, _ := skipInBatch(tx); return results[0].Err },
		"in a savepoint": func(tx *gorm.DB) error { return tx.Transaction(stopAtFirstError("a", "skip")) },
		"collected":      func(tx *gorm.DB) error { return errors.Join(stopAtFirstError("skip")(tx), stopAtFirstError("a")(tx)) },
		"two levels":     func(tx *gorm.DB) error { return fixture.ViaDo(tx, "middle", stopAtFirstError("a", "skip")) },
		"batch": func(tx *gorm.DB) error {
			_, err := skipInBatch(tx)
			return errors.Join(stopAtFirstError("a")(tx), err)
		},
	}
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for name, loop := range loops {
			err := enter(db, name, loop)
			if got := idempotency.Decide(err); got != idempotency.Retry || errors.Is(err, idempotency.ErrSkip) {
				t.Errorf("%s: got %s for %v, want a retry", name, got, err)
			}
		}
		fixture.AssertKeyCount(t, db, "s", 0)
		fixture.AssertOrderCount(t, db, "e", 0)
	})
}

func TestSkipWithAnInnerFailureAsItsReasonIsAcknowledged(t *testing.T) {
	t.Parallel()
	fixture.EachOf(t, ownTransactions, func(t *testing.T, enter fixture.EntryPoint) {
		err := enter(fixture.OpenDB(t, fixture.DBOptions{}), "e", func(tx *gorm.DB) error {
			return fmt.Errorf("%w: %w", idempotency.ErrSkip, fixture.ViaDo(tx, "fails", func(*gorm.DB) error { return fixture.ErrRollback }))
		})
		fixture.AssertDecision(t, err, idempotency.Ack)
	})
}

func TestSkipIsAcknowledgedAndStoresNothing(t *testing.T) {
	t.Parallel()
	fixture.EachOf(t, ownTransactions, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		withReason := fmt.Errorf("%w: %w", idempotency.ErrSkip, errors.New("test mode"))
		for _, skip := range []error{fmt.Errorf("not ours: %w", idempotency.ErrSkip), withReason, fmt.Errorf("order: %w", withReason)} {
			err := enter(db, "e", func(tx *gorm.DB) error {
				fixture.AssertNoError(t, fixture.WriteOrder(tx))
				return skip
			})
			if got := idempotency.Decide(err); got != idempotency.Ack {
				t.Errorf("got %s for %v, want an acknowledgement", got, err)
			}
		}
		fixture.AssertKeyCount(t, db, "s", 0)
		fixture.AssertOrderCount(t, db, "e", 0)
	})
}

func TestSkipOfTheHandlerItselfIsAcknowledged(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{Logger: logs}})
		err := fixture.ViaDo(db, "outer", func(tx *gorm.DB) error {
			fixture.AssertNoError(t, stopAtFirstError("a")(tx))
			return idempotency.ErrSkip
		})
		if err != idempotency.ErrSkip { //nolint:errorlint // The call must not wrap it.
			t.Errorf("got %v, want ErrSkip itself", err)
		}
		fixture.RequireNoError(t, fixture.ViaDo(db, "continues", func(tx *gorm.DB) error {
			fixture.AssertError(t, stopAtFirstError("a", "skip")(tx), idempotency.ErrSkip)
			return stopAtFirstError("b")(tx)
		}))
		fixture.AssertOrderCount(t, db, "e", 2)
		fixture.AssertWarnings(t, logs)
	})
}

func TestSkipJoinedWithAFailureIsThatFailure(t *testing.T) {
	t.Parallel()
	decisions := map[error]idempotency.Decision{
		errors.Join(idempotency.ErrSkip, fixture.ErrRollback):                          idempotency.Retry,
		fmt.Errorf("loop: %w", errors.Join(fixture.ErrRollback, idempotency.ErrSkip)):  idempotency.Retry,
		errors.Join(idempotency.ErrSkip, idempotency.Permanent(fixture.ErrRollback)):   idempotency.DeadLetter,
		errors.Join(idempotency.ErrSkip, fixture.ErrRollback, idempotency.ErrInFlight): idempotency.Pause,

		fmt.Errorf("%w after %w", fixture.ErrRollback, idempotency.ErrSkip):                      idempotency.Retry,
		fmt.Errorf("%w: %w", errors.Join(idempotency.ErrSkip, fixture.ErrRollback), os.ErrExist): idempotency.Retry,
		errors.Join(fmt.Errorf("%w: %w", idempotency.ErrSkip, os.ErrExist), fixture.ErrRollback): idempotency.Retry,
	}
	for joined, want := range decisions {
		if got := idempotency.Decide(joined); got != want {
			t.Errorf("Decide(%q) = %s, want %s", joined, got, want)
		}
	}
	if got := idempotency.Decide(errors.Join(idempotency.ErrSkip, fmt.Errorf("too: %w", idempotency.ErrSkip))); got != idempotency.Ack {
		t.Errorf("two skips: got %s, want an acknowledgement", got)
	}

	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for joined, want := range decisions {
			err := enter(db, "e", func(*gorm.DB) error { return joined })
			fixture.RequireFailure(t, err, fixture.ErrRollback)
			if errors.Is(err, fixture.ErrNotAcknowledged) {
				continue
			}
			if got := idempotency.Decide(err); got != want || errors.Is(err, idempotency.ErrSkip) {
				t.Errorf("got %s for %q, want %s and no ErrSkip", got, err, want)
			}
		}
	})
}

// Each level must be visited once, or this would not end.
func TestSkipAmongManyCollectedErrorsIsAFailure(t *testing.T) {
	t.Parallel()
	collected := fixture.ErrRollback
	for range 100 {
		collected = fmt.Errorf("%w; %w", collected, idempotency.ErrSkip)
	}
	if got := idempotency.Decide(collected); got != idempotency.Retry {
		t.Errorf("got %s, want a retry", got)
	}
}
