package decisions

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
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

func TestInnerSkipDoesNotAcknowledgeOtherEvents(t *testing.T) {
	t.Parallel()
	loops := map[string]func(*gorm.DB) error{
		"plain":          stopAtFirstError("a", "skip", "b"),
		"in a savepoint": func(tx *gorm.DB) error { return tx.Transaction(stopAtFirstError("a", "skip")) },
		"collected":      func(tx *gorm.DB) error { return errors.Join(stopAtFirstError("skip")(tx), stopAtFirstError("a")(tx)) },
		"two levels":     func(tx *gorm.DB) error { return fixture.ViaDo(tx, "middle", stopAtFirstError("a", "skip")) },
		"batch": func(tx *gorm.DB) error {
			_, err := idempotency.DoBatch(tx, "s", fixture.EventsOf("skip"), func(*gorm.DB, []idempotency.Event) error { return idempotency.ErrSkip })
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

// fieldErrors is not comparable, like the errors of validation libraries.
type fieldErrors []string

func (e fieldErrors) Error() string { return strings.Join(e, ", ") }

// The collected error has the form of a skip with a reason.
func TestInnerSkipDoesNotHideALaterFailure(t *testing.T) {
	t.Parallel()
	failWith := func(err error) func(*gorm.DB) error {
		return func(tx *gorm.DB) error { return fixture.ViaDo(tx, "fails", func(*gorm.DB) error { return err }) }
	}
	failingBatch := func(source, id string) func(*gorm.DB) error {
		return func(tx *gorm.DB) error {
			_, err := idempotency.DoBatch(tx, source, fixture.EventsOf(id), func(*gorm.DB, []idempotency.Event) error { return fixture.ErrRollback })
			return err
		}
	}
	failingCalls := map[string]func(*gorm.DB) error{
		"error":                     failWith(fixture.ErrRollback),
		"permanent":                 failWith(idempotency.Permanent(fixture.ErrRollback)),
		"not comparable":            failWith(fieldErrors{"amount"}),
		"permanent, not comparable": failWith(idempotency.Permanent(fieldErrors{"amount"})),
		"invalid ID":                stopAtFirstError(""),
		"batch":                     failingBatch("s", "fails"),
		"invalid ID in a batch":     failingBatch("s", ""),
		"invalid source of a batch": failingBatch("", "fails"),
		"invalid ID of a value": func(tx *gorm.DB) error {
			_, _, err := idempotency.DoValue(tx, "s", "", nil, func(*gorm.DB) (int, error) { return 0, nil })
			return err
		},
		"followed by an ignored failure": func(tx *gorm.DB) error {
			defer failWith(os.ErrExist)(tx)
			return failWith(fixture.ErrRollback)(tx)
		},
	}
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for name, fail := range failingCalls {
			err := enter(db, name, func(tx *gorm.DB) error {
				fixture.AssertNoError(t, fixture.WriteOrder(tx))
				return fmt.Errorf("%w; %w", stopAtFirstError("skip")(tx), fail(tx))
			})
			if idempotency.Decide(err) == idempotency.Ack || errors.Is(err, idempotency.ErrSkip) {
				t.Errorf("%s: got %v, want a failure", name, err)
			}
		}
		fixture.AssertOrderCount(t, db, "e", 0)
	})
}

func TestSkipAfterAHandledInnerFailureIsAcknowledged(t *testing.T) {
	t.Parallel()
	fail := func(tx *gorm.DB) error {
		return fixture.ViaDo(tx, "fails", func(*gorm.DB) error { return fixture.ErrRollback })
	}
	handlers := map[string]func(*gorm.DB) error{
		"the failure is the reason": func(tx *gorm.DB) error { return fmt.Errorf("%w: %w", idempotency.ErrSkip, fail(tx)) },
		"an inner skip whose own reason equals the failure": func(tx *gorm.DB) error {
			_ = fail(tx)
			return fixture.ViaDo(tx, "skip", func(*gorm.DB) error { return fmt.Errorf("%w: %w", idempotency.ErrSkip, fixture.ErrRollback) })
		},
		"an inner skip with another reason": func(tx *gorm.DB) error {
			_ = fail(tx)
			return fmt.Errorf("%w: %w", stopAtFirstError("skip")(tx), os.ErrExist)
		},
	}
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for name, handler := range handlers {
			if err := enter(db, name, handler); idempotency.Decide(err) != idempotency.Ack {
				t.Errorf("%s: got %v, want an acknowledgement", name, err)
			}
		}
	})
}

// An HTTP handler passes the error of its last, optional step to webhook.Error, which responds with 200.
func TestResponseToAnInnerSkipCommitsTheHandler(t *testing.T) {
	t.Parallel()
	fixture.EachOf(t, []string{"EventID", "IdempotencyKey"}, func(t *testing.T, enter fixture.EntryPoint) {
		logs := &fixture.LogRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{Logger: logs}})
		for range 2 {
			fixture.RequireNoError(t, enter(db, "write", func(tx *gorm.DB) error {
				fixture.AssertNoError(t, fixture.WriteOrder(tx))
				return stopAtFirstError("skip")(tx)
			}))
		}
		fixture.AssertOrderCount(t, db, "e", 1)
		fixture.AssertWarnings(t, logs, "returned ErrSkip after an inner call did")
	})
}

func TestSkipIsAcknowledgedAndStoresNothing(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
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

func TestInnerSkipThatDiscardsNothingIsLoggedOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{Logger: logs}})
		fixture.RequireNoError(t, stopAtFirstError("replayed")(db))
		fixture.AssertError(t, fixture.ViaDo(db, "first", stopAtFirstError("skip", "a")), idempotency.ErrSkip)
		fixture.AssertError(t, fixture.ViaDo(db, "second", stopAtFirstError("replayed", "skip")), idempotency.ErrSkip)
		fixture.AssertWarnings(t, logs, "returned ErrSkip after an inner call did")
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
