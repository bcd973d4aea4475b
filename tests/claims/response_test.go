package claims

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"reflect"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// deliverTwice delivers an event twice, and checks that the second result is an exact replay of the first.
func deliverTwice(t testing.TB, db *gorm.DB, source, id string, respond func(*gorm.DB) error) *idempotency.Result {
	t.Helper()
	first, err := idempotency.Do(db, source, id, nil, respond)
	fixture.RequireNoError(t, err)
	replay, err := idempotency.Do(db, source, id, nil, fixture.MustNotRun(t))
	fixture.RequireNoError(t, err)
	unflagged := *replay
	unflagged.Replayed = false
	if !replay.Replayed || !reflect.DeepEqual(*first, unflagged) {
		t.Errorf("%s: got\n%#v, want a replay of\n%#v", id, *replay, *first)
	}
	return replay
}

// The status, headers and body of every kind of response are replayed unchanged. TestConformance covers more bodies.
func TestResponsesAreReplayedExactly(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		type headers = map[string][]string
		typed := headers{"Content-Type": {"application/json"}}
		for name, test := range map[string]struct {
			respond func(*gorm.DB) error
			want    idempotency.Result
		}{
			"no response":    {respond: fixture.NoopHandler, want: idempotency.Result{Status: 200}},
			"lowest status":  {respond: fixture.RespondWith(100, nil), want: idempotency.Result{Status: 100}},
			"highest status": {respond: fixture.RespondWith(599, nil), want: idempotency.Result{Status: 599}},
			"JSON": {
				respond: fixture.RespondWith(422, "no"),
				want:    idempotency.Result{Status: 422, Header: typed, Body: []byte(`"no"`)},
			},
			"bytes": {
				respond: fixture.RespondRaw(200, nil, []byte("\x1f\x8b\x00")),
				want:    idempotency.Result{Status: 200, Body: []byte("\x1f\x8b\x00")},
			},
			"headers as written, in their order": {
				respond: fixture.RespondRaw(302, headers{
					"Set-Cookie": {"b=2", "a=1", "a=1"},
					"x-lower":    {""},
					"X-None":     {},
					"X-Text":     {"żółw \\u0041 \t"},
				}, nil),
				want: idempotency.Result{
					Status: 302,
					Header: headers{
						"Set-Cookie": {"b=2", "a=1", "a=1"},
						"x-lower":    {""},
						"X-None":     {},
						"X-Text":     {"żółw \\u0041 \t"},
					},
				},
			},
		} {
			got := deliverTwice(t, db, "s", name, test.respond)
			test.want.Replayed = true
			test.want.ClaimedAt = got.ClaimedAt
			if !reflect.DeepEqual(*got, test.want) {
				t.Errorf("%s: got\n%#v, want\n%#v", name, *got, test.want)
			}
		}
	})
}

type unmarshalable struct{}

func (unmarshalable) MarshalJSON() ([]byte, error) { return nil, errors.New(fixture.Secret) }

// An invalid response is rejected before anything is written. If the handler ignores the error, its transaction stays
// usable. If it returns the error, everything is rolled back, on every delivery.
func TestInvalidResponsesAreRejectedBeforeAnySQL(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, trace := fixture.OpenTraced(t, fixture.DBOptions{Config: idempotency.Config{MaxResponseBytes: 100}})
		header := func(name, value string) func(*gorm.DB) error {
			return fixture.RespondRaw(200, map[string][]string{name: {"fine", value}}, make([]byte, 50))
		}
		invalid := map[error][]func(*gorm.DB) error{
			idempotency.ErrInvalidResponse: {
				fixture.RespondJSON(func() {}), fixture.RespondJSON(math.NaN()), fixture.RespondJSON([]byte(`{}`)), fixture.RespondJSON(unmarshalable{}),
				fixture.RespondJSON(json.RawMessage("{")), fixture.RespondJSON(json.RawMessage{}), fixture.RespondJSON(json.RawMessage("1 2")),
				header("", "v"), header("A B", "v"), header("A:", "v"), header("Ж", "v"),
				header("A", "v\x00"), header("A", "v\nB: c"), header("A", "\r"), header("A", "\xff"),
			},
			idempotency.ErrResponseTooLarge: {
				fixture.RespondJSON(strings.Repeat("x", 99)), fixture.RespondRaw(200, nil, make([]byte, 101)), header("A", strings.Repeat("v", 50)),
			},
		}
		for _, status := range []int{math.MinInt, 0, 99, 600, 32768, 65536 + 200} {
			invalid[idempotency.ErrInvalidResponse] = append(invalid[idempotency.ErrInvalidResponse], fixture.RespondWith(status, "x"), fixture.RespondRaw(status, nil, nil))
		}
		for want, responders := range invalid {
			for i, respond := range responders {
				id := fmt.Sprint(want, i)
				_, err := idempotency.Do(db, "ignores", id, nil, func(tx *gorm.DB) error {
					trace.Drain()
					if err := respond(tx); !errors.Is(err, want) {
						t.Errorf("%s: got error %v, want %v", id, err, want)
					}
					trace.AssertNoStatements(t)
					return idempotency.Respond(tx, 202, "fine")
				})
				fixture.RequireNoError(t, err)
				result, err := idempotency.Do(db, "returns", id, nil, func(tx *gorm.DB) error {
					return errors.Join(tx.Create(&fixture.Order{Event: "rolled back"}).Error, respond(tx))
				})
				if result != nil || !errors.Is(err, want) || !fixture.IsRedelivered(err) {
					t.Errorf("%s: got %+v, %v; want only %v, which is retryable", id, result, err, want)
				}
				fixture.AssertNoKey(t, db, "returns", id)
			}
		}
		fixture.AssertOrderCount(t, db, "rolled back", 0)
	})
}

// A handler can respond only once, and not after it has returned.
func TestSecondResponseIsRejected(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		var retained *gorm.DB
		got := deliverTwice(t, db, "s", "e", func(tx *gorm.DB) error {
			retained = tx
			fixture.RequireNoError(t, idempotency.Respond(tx, 201, "first"))
			fixture.RequireError(t, idempotency.Respond(tx, 202, "second"), idempotency.ErrAlreadyResponded)
			fixture.RequireError(t, idempotency.RespondRaw(tx, 203, nil, nil), idempotency.ErrAlreadyResponded)
			return nil
		})
		if got.Status != 201 || string(got.Body) != `"first"` {
			t.Errorf("got %d %s, want the first response", got.Status, got.Body)
		}
		fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error {
			for _, handle := range []*gorm.DB{db, retained, tx} {
				fixture.RequireError(t, idempotency.Respond(handle, 200, nil), idempotency.ErrNoScope)
				fixture.RequireError(t, idempotency.RespondRaw(handle, 200, nil, nil), idempotency.ErrNoScope)
			}
			return nil
		}))
	})
}

// Modifying the body or the headers after Respond does not change the stored response.
func TestRespondCopiesBodyAndHeaders(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for name, respond := range map[string]func(tx *gorm.DB, body []byte, header map[string][]string) error{
			"raw": func(tx *gorm.DB, body []byte, header map[string][]string) error {
				return idempotency.RespondRaw(tx, 200, header, body)
			},
			"message": func(tx *gorm.DB, body []byte, _ map[string][]string) error {
				return idempotency.Respond(tx, 200, json.RawMessage(body))
			},
		} {
			body := []byte(`[1]`)
			header := map[string][]string{"A": {"b"}}
			got := deliverTwice(t, db, "s", name, func(tx *gorm.DB) error {
				err := respond(tx, body, header)
				body[1] = '2'
				header["A"][0] = "d"
				header["C"] = []string{"e"}
				return err
			})
			headerChanged := name == "raw" && !reflect.DeepEqual(got.Header, map[string][]string{"A": {"b"}})
			if string(got.Body) != `[1]` || headerChanged {
				t.Errorf("%s: got %s %v, want the original body and headers", name, got.Body, got.Header)
			}
		}
	})
}

// A handler's error is returned unchanged, and nothing is stored. If the handler returns nil, its response is stored
// whatever its status.
func TestErrorResponsesAreStoredButHandlerErrorsAreNot(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		failure := errors.New("not today")
		for range 2 {
			result, err := idempotency.Do(db, "s", "evt", nil, func(tx *gorm.DB) error {
				_ = fixture.PlaceOrder("evt")(tx)
				return failure
			})
			if result != nil || err != failure { //nolint:errorlint // the error must not be wrapped
				t.Errorf("got %+v, %v; want only the handler's error, unwrapped", result, err)
			}
			fixture.AssertNoKey(t, db, "s", "evt")
		}
		if got := deliverTwice(t, db, "s", "evt", fixture.RespondWith(500, nil)); got.Status != 500 {
			t.Errorf("got status %d, want 500", got.Status)
		}
		fixture.AssertOrderCount(t, db, "evt", 0)
	})
}

// Any response is either rejected as invalid or too large, or replayed byte for byte.
func FuzzResponse(f *testing.F) {
	for _, body := range []string{
		"", "null", `"\u0000"`, `"\udc00\ud800"`, "\"\xff\"", "\xef\xbb\xbf1", `{"a":1,"a":2}`, `1e400`, `-0`, `1e999999`,
		strings.Repeat("[", 3000) + strings.Repeat("]", 3000), " [1 ,\t2]\r\n", "\x00", `\x00`, "'", "NaN",
	} {
		f.Add(200, "Content-Type", "text/plain", []byte(body), false)
		f.Add(999, "X", "ż\\u0000", []byte(body), true)
	}
	var handles []*gorm.DB
	for _, view := range testdb.All(f) {
		handles = append(handles, fixture.OpenDB(view, fixture.DBOptions{}))
	}
	event := 0
	f.Fuzz(func(t *testing.T, status int, name, value string, body []byte, raw bool) {
		event++
		respond := fixture.RespondJSON(json.RawMessage(body))
		if raw {
			respond = fixture.RespondRaw(status, map[string][]string{name: {value, value}}, body)
		}
		for _, db := range handles {
			_, err := idempotency.Do(db, "s", fmt.Sprint("first", event), nil, respond)
			if errors.Is(err, idempotency.ErrInvalidResponse) || errors.Is(err, idempotency.ErrResponseTooLarge) {
				continue
			}
			if got := deliverTwice(t, db, "s", fmt.Sprint(event), respond); !bytes.Equal(got.Body, body) {
				t.Errorf("%s: got body %q, want %q", db.Name(), got.Body, body)
			}
		}
	})
}

func TestRespondIsRejectedInsideDoBatchAndDoValue(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		respondErrs := make(map[string]error)
		respond := func(call string, tx *gorm.DB) error {
			respondErrs[call] = fixture.RespondJSON("response")(tx)
			return respondErrs[call]
		}
		_, _ = idempotency.DoBatch(db, "s", fixture.EventsOf("batch"), func(tx *gorm.DB, _ []idempotency.Event) error {
			return respond("DoBatch", tx)
		})
		_, _, _ = idempotency.DoValue(db, "s", "value", nil, func(tx *gorm.DB) (int, error) { return 0, respond("DoValue", tx) })

		for _, call := range []string{"DoBatch", "DoValue"} {
			err := respondErrs[call]
			if !errors.Is(err, idempotency.ErrAlreadyResponded) || !strings.Contains(err.Error(), call) {
				t.Errorf("got %v, want ErrAlreadyResponded, with a text that names %s", err, call)
			}
		}
	})
}
