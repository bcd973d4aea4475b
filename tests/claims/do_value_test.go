package claims

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

type receipt struct {
	Order  string
	Total  float64
	Lines  []string
	At     time.Time
	hidden int
	Cache  string `json:"-"`
}

// deliverValueTwice delivers an event twice with DoValue, and checks that both deliveries return want and body.
func deliverValueTwice[T any](t *testing.T, db *gorm.DB, id string, returned, want T, body string) {
	t.Helper()
	for i := range 2 {
		got, result, err := idempotency.DoValue(db, "value", id, nil, func(tx *gorm.DB) (T, error) {
			return returned, tx.Create(&fixture.Order{Event: id}).Error
		})
		if err != nil {
			t.Fatalf("%s, delivery %d: %v", id, i, err)
		}
		bodyMatches := string(result.Body) == body && (result.Body == nil) == (body == "")
		if result.Replayed != (i == 1) || result.Status != 200 || !bodyMatches {
			t.Errorf("%s, delivery %d: got %+v, want the body %s", id, i, result, body)
		}
		if !reflect.DeepEqual(got, want) {
			t.Errorf("%s, delivery %d: got %#v, want %#v", id, i, got, want)
		}
	}
	fixture.AssertOrderCount(t, db, id, 1)
}

// The first delivery and every duplicate return the same value: the one decoded from the stored JSON.
func TestDoValueReturnsSameValueToEveryDelivery(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		at := time.Date(2025, 3, 30, 1, 59, 59, 1, time.UTC)
		deliverValueTwice(t, db, "struct", &receipt{
			Order: "<ż>\x00",
			Lines: []string{},
			At:    at,
		}, &receipt{Order: "<ż>\x00", Lines: []string{}, At: at},
			`{"Order":"\u003cż\u003e\u0000","Total":0,"Lines":[],"At":"2025-03-30T01:59:59.000000001Z"}`)
		deliverValueTwice[*receipt](t, db, "nil pointer", nil, nil, `null`)
		deliverValueTwice[any](t, db, "nil interface", nil, nil, ``)
		deliverValueTwice[any](t, db, "int in an interface", 1, 1.0, `1`)
		deliverValueTwice(t, db, "nothing", struct{}{}, struct{}{}, `{}`)
		deliverValueTwice(t, db, "message", json.RawMessage(` {"a": 1e400}`), json.RawMessage(`{"a": 1e400}`), ` {"a": 1e400}`)
		deliverValueTwice[json.RawMessage](t, db, "nil message", nil, nil, ``)
		deliverValueTwice(t, db, "named bytes", namedBytes{1, 2}, namedBytes{1, 2}, `"AQI="`)
	})
}

type namedBytes []byte

func TestDoValueRejectsAValueThatWouldLoseAField(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		requireValueRejected(t, db, receipt{Cache: "SECRET"}, nil, idempotency.ErrInvalidResponse)
		requireValueRejected(t, db, map[string]any{"SECRET": &receipt{hidden: 1}}, nil, idempotency.ErrInvalidResponse)

		_, _, err := idempotency.Wrap(db).IdempotentValue("s", "e", nil, func(*gorm.DB) ([]receipt, error) { return []receipt{{}, {hidden: 1}}, nil })
		fixture.AssertMentions(t, err, "([]claims.receipt)[].hidden")
	})
}

func TestDoValueReturnsAModelAsGORMHasReadIt(t *testing.T) {
	t.Parallel()
	type invoice struct {
		gorm.Model

		PaidAt time.Time `json:",omitzero"`
		Note   sql.NullString
	}
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, db.AutoMigrate(&invoice{}))
		got, _, err := idempotency.DoValue(db, "s", "e", nil, func(tx *gorm.DB) ([]invoice, error) {
			created := invoice{PaidAt: time.Now()}
			var read invoice
			err := errors.Join(tx.Create(&created).Error, tx.Delete(&created).Error, tx.Unscoped().Take(&read).Error)
			return []invoice{created, read}, err
		})
		if err != nil || got[0].ID == 0 || got[1].ID != got[0].ID || !got[1].DeletedAt.Valid {
			t.Errorf("got %+v, %v; want the deleted invoice twice", got, err)
		}
	})
}

// shipment has unset and historical times, whose offsets in most zones have seconds.
type shipment struct {
	ID        int64
	ShippedAt time.Time
	PaidAt    *time.Time
	SignedAt  sql.NullTime
	DeletedAt gorm.DeletedAt
}

// inZone has the effect of a driver that returns times in the zone of a process outside UTC.
func (s shipment) inZone(zone *time.Location) shipment {
	s.ShippedAt = s.ShippedAt.In(zone)
	s.PaidAt = new(s.PaidAt.In(zone))
	s.SignedAt.Time = s.SignedAt.Time.In(zone)
	s.DeletedAt.Time = s.DeletedAt.Time.In(zone)
	return s
}

func TestTimesKeepTheirInstantInEveryZone(t *testing.T) {
	t.Parallel()
	zones := []*time.Location{time.UTC, time.FixedZone("Shanghai", 8*3600+5*60+43), time.FixedZone("New York", -(4*3600 + 56*60 + 2))}
	longAgo := time.Date(1880, 1, 1, 0, 0, 0, 0, time.UTC)
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for _, zone := range zones {
			returned := shipment{
				PaidAt:    &time.Time{},
				SignedAt:  sql.NullTime{Time: longAgo, Valid: true},
				DeletedAt: gorm.DeletedAt{Time: longAgo, Valid: true},
			}.inZone(zone)
			requireInstants := func(got shipment) {
				t.Helper()
				if !got.ShippedAt.IsZero() || !got.PaidAt.IsZero() || !got.SignedAt.Time.Equal(longAgo) || !got.DeletedAt.Time.Equal(longAgo) {
					t.Errorf("%v: got %+v, want %+v", zone, got, returned)
				}
			}
			for range 2 {
				value, _, err := idempotency.DoValue(db, "value", zone.String(), nil, func(*gorm.DB) (shipment, error) { return returned, nil })
				fixture.RequireNoError(t, err)
				requireInstants(value)

				result, err := idempotency.Do(db, "response", zone.String(), nil, fixture.RespondJSON(returned))
				fixture.RequireNoError(t, err)
				var decoded shipment
				fixture.RequireNoError(t, result.Decode(&decoded))
				requireInstants(decoded)
			}
		}
	})
}

// cart has both JSON methods on its pointer.
type cart struct {
	Currency string
	total    int
}

type cartJSON struct {
	Currency string `json:"Currency"`
	Total    int    `json:"Total"`
}

func (c *cart) MarshalJSON() ([]byte, error) {
	return json.Marshal(cartJSON{Currency: c.Currency, Total: c.total})
}

func (c *cart) UnmarshalJSON(text []byte) error {
	var decoded cartJSON
	err := json.Unmarshal(text, &decoded)
	*c = cart{Currency: decoded.Currency, total: decoded.Total}
	return err
}

func TestValueWithMethodsOnItsPointerKeepsItsUnexportedFields(t *testing.T) {
	t.Parallel()
	const body = `{"Currency":"EUR","Total":995}`
	full := cart{Currency: "EUR", total: 995}
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		deliverValueTwice(t, db, "value", full, full, body)
		deliverValueTwice(t, db, "map", map[string]cart{"a": full}, map[string]cart{"a": full}, `{"a":`+body+`}`)
		deliverValueTwice[any](t, db, "any", full, map[string]any{"Currency": "EUR", "Total": 995.0}, body)

		result, err := idempotency.Do(db, "s", "e", nil, fixture.RespondJSON(full))
		if err != nil || string(result.Body) != body {
			t.Errorf("Respond: got %+v, %v; want the body %s", result, err, body)
		}
	})
}

// jsonMap decodes itself with package json, like the JSONMap of gorm.io/datatypes.
type jsonMap map[string]any

func (m jsonMap) MarshalJSON() ([]byte, error) { return json.Marshal(map[string]any(m)) }

func (m *jsonMap) UnmarshalJSON(text []byte) error { return json.Unmarshal(text, (*map[string]any)(m)) }

func TestDoValueRejectsANumberThatItsTypeWouldRound(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		requireValueRejected(t, db, jsonMap{"SECRET": json.Number("1541815603606036481")}, nil, idempotency.ErrInvalidResponse)
		deliverValueTwice(t, db, "exact", jsonMap{"id": 7, "price": json.Number("1.50")}, jsonMap{"id": 7.0, "price": 1.5}, `{"id":7,"price":1.50}`)
	})
}

func TestDoValueExplainsInvalidUTF8(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		_, _, err := idempotency.DoValue(db, "s", "e", nil, func(*gorm.DB) (receipt, error) { return receipt{Order: "żółw"[:3]}, nil })
		fixture.RequireError(t, err, idempotency.ErrInvalidResponse)
		for _, want := range []string{"(claims.receipt).Order", "UTF-8", "strings.ToValidUTF8"} {
			fixture.AssertMentions(t, err, want)
		}
	})
}

// A value that cannot be stored, or cannot be decoded for a duplicate, is rejected before anything is committed. With
// any error DoValue returns the zero value, whatever the handler returned.
func TestDoValueRejectsUnreplayableValues(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{MaxResponseBytes: 1000}})
		requireValueRejected(t, db, func() {}, nil, idempotency.ErrInvalidResponse)
		requireValueRejected(t, db, fmt.Stringer(time.Second), nil, idempotency.ErrInvalidResponse)
		requireValueRejected(t, db, undecodableValue{}, nil, idempotency.ErrInvalidResponse)
		requireValueRejected(t, db, unmarshalable{}, nil, idempotency.ErrInvalidResponse)
		requireValueRejected(t, db, any([]byte("x")), nil, idempotency.ErrInvalidResponse)
		requireValueRejected(t, db, []byte("x"), nil, idempotency.ErrInvalidResponse)
		requireValueRejected(t, db, json.RawMessage("{"), nil, idempotency.ErrInvalidResponse)
		requireValueRejected(t, db, strings.Repeat("x", 1000), nil, idempotency.ErrResponseTooLarge)
		requireValueRejected(t, db, 1, fixture.ErrRollback, fixture.ErrRollback)
	})
}

func requireValueRejected[T any](t *testing.T, db *gorm.DB, returned T, failure, want error) {
	t.Helper()
	var zero T
	got, result, err := idempotency.DoValue(db, "s", "e", nil, func(tx *gorm.DB) (T, error) {
		return returned, errors.Join(fixture.WriteOrder(tx), failure)
	})
	fixture.RequireError(t, err, want)
	fixture.AssertDecision(t, err, idempotency.Retry)
	if result != nil || !reflect.DeepEqual(any(got), any(zero)) || strings.Contains(err.Error(), "SECRET") {
		t.Errorf("got %#v, %+v, %v; want the zero value, no result and an error without the secret", got, result, err)
	}
	fixture.AssertNoKey(t, db, "s", "e")
	fixture.AssertOrderCount(t, db, "e", 0)
}

// undecodableValue marshals to JSON that it cannot be unmarshaled from.
type undecodableValue struct{ N int }

func (undecodableValue) MarshalJSON() ([]byte, error) { return []byte(`{"N":"SECRET"}`), nil }

// If the stored body does not decode into the type, DoValue returns both the Result and an error. The event has been
// processed, so the error is not retryable.
func TestDoValueWithUndecodableStoredResponse(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for id, respond := range map[string]func(*gorm.DB) error{
			"another type": fixture.RespondJSON(map[string]string{"Order": "SECRET", "Total": "SECRET"}),
			"invalid JSON": fixture.RespondRaw(200, nil, []byte("SECRET")),
			"empty":        fixture.RespondRaw(200, nil, []byte{}),
		} {
			_, err := idempotency.Do(db, "s", id, nil, respond)
			fixture.RequireNoError(t, err)
			value, result, err := idempotency.DoValue(db, "s", id, nil, func(tx *gorm.DB) (receipt, error) {
				return receipt{}, fixture.MustNotRun(t)(tx)
			})
			isReplay := result != nil && result.Replayed
			isPermanentErr := idempotency.Decide(err) == idempotency.DeadLetter
			if !isReplay || !isPermanentErr || !reflect.DeepEqual(value, receipt{}) {
				t.Fatalf("%s: got %+v, %+v, %v; want a Result and an error", id, value, result, err)
			}
			if strings.Contains(err.Error(), "SECRET") || !strings.Contains(err.Error(), "receipt") {
				t.Errorf("%s: got error %q, want one that names the type and omits the response", id, err)
			}
		}
	})
}

// DoValue uses the returned value as the response, so Respond is rejected and has no effect.
func TestRespondInsideDoValue(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		value, _, err := idempotency.DoValue(db, "s", "e", nil, func(tx *gorm.DB) (string, error) {
			fixture.RequireError(t, idempotency.Respond(tx, 201, "response"), idempotency.ErrAlreadyResponded)
			// A nested handler has its own response.
			_, err := idempotency.Do(tx, "s", "inner", nil, fixture.RespondJSON("inner"))
			return "value", err
		})
		if value != "value" || err != nil {
			t.Errorf("got %q, %v; want the handler's value", value, err)
		}
	})
}

// A response that a goroutine sets during the commit is rejected, not silently dropped.
func TestResponseDuringCommitIsRejected(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, trace := fixture.OpenTraced(t, fixture.DBOptions{})
		var retained *gorm.DB
		var late error
		trace.BeforeStep("commit", func(*pgx.Conn) { late = idempotency.Respond(retained, 500, "late") })
		_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
			retained = tx
			return nil
		})
		fixture.RequireNoError(t, err)
		fixture.RequireError(t, late, idempotency.ErrAlreadyResponded)
	})
}

func TestLargeIntegersInAnAnyKeepTheirDigits(t *testing.T) {
	t.Parallel()
	type embedded struct{ Inner any }
	type typed struct {
		embedded

		Values []any
		Number json.Number
		Float  float64
	}
	const large = 1<<53 + 1
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		deliverValueTwice(t, db, "map",
			map[string]any{"id": int64(large), "n": int64(1<<53 - 1), "x": 0.5},
			map[string]any{"id": int64(large), "n": float64(1<<53 - 1), "x": 0.5},
			`{"id":9007199254740993,"n":9007199254740991,"x":0.5}`)
		deliverValueTwice[any](t, db, "any", int64(-large), int64(-large), "-9007199254740993")
		exact := &typed{
			embedded: embedded{Inner: map[string]any{"a": []any{uint64(1<<64 - 1), 1.0}}},
			Values:   []any{1e20, json.Number("100000000000000000001"), nil},
			Number:   "1",
			Float:    1 << 60,
		}
		deliverValueTwice(t, db, "struct", exact, exact, `{"Inner":{"a":[18446744073709551615,1]},`+
			`"Values":[100000000000000000000,100000000000000000001,null],"Number":1,"Float":1152921504606847000}`)
	})
}

func TestDecodeOfALargeIntegerIsOtherwiseLikeUnmarshal(t *testing.T) {
	t.Parallel()
	cyclic := map[string]any{}
	cyclic["self"] = cyclic
	fixture.RequireNoError(t, (&idempotency.Result{Body: []byte(`{"id":9007199254740993}`)}).Decode(&cyclic))
	if got := cyclic["id"]; got != int64(1<<53+1) {
		t.Errorf("got %#v, want the exact ID", got)
	}
	for body, target := range map[string]any{"9007199254740993 1": new(any), "9007199254740993": new(string), "9007199254740994": nil} {
		if err := (&idempotency.Result{Body: []byte(body)}).Decode(target); err == nil {
			t.Errorf("%s into %T: got no error, want one", body, target)
		}
	}
}

func TestIdempotentValueUsesTheHandlesContextAndOptions(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := idempotency.Wrap(fixture.OpenDB(t, fixture.DBOptions{}))
		place := func(tx *gorm.DB) (fixture.Order, error) {
			order := fixture.Order{Event: "e"}
			err := tx.Create(&order).Error
			return order, err
		}
		ended, cancel := context.WithCancel(t.Context())
		cancel()
		_, _, err := db.WithContext(ended).IdempotentValue("s", "e", nil, place)
		fixture.RequireError(t, err, context.Canceled)
		_, _, err = db.IdempotentValue("s", "e", nil, place, idempotency.WithWait(-1))
		fixture.RequireError(t, err, idempotency.ErrInvalidConfig)

		for _, isDuplicate := range []bool{false, true} {
			order, result, err := db.WithContext(t.Context()).IdempotentValue("s", "e", []byte("tea"), place)
			fixture.RequireNoError(t, err)
			if order.ID != 1 || result.Replayed != isDuplicate {
				t.Errorf("got %+v and %+v, want order 1, replayed: %t", order, result, isDuplicate)
			}
		}
		_, _, err = db.IdempotentValue("s", "e", []byte("coffee"), place)
		fixture.RequireError(t, err, idempotency.ErrDigestMismatch)
	})
}
