package exactjson_test

import (
	"cmp"
	"crypto/rand"
	"database/sql"
	"encoding/json"
	"errors"
	"maps"
	"math/big"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgtype"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/exactjson"
)

const preserved = "nothing"

// lostOf returns the path of what a value loses in JSON, or preserved.
func lostOf[T any](t testing.TB, original T) string {
	t.Helper()
	var decoded T
	text, err := exactjson.Marshal(original)
	if err := errors.Join(err, exactjson.Unmarshal(text, &decoded)); err != nil {
		t.Fatal(err)
	}
	if path, loss := exactjson.Lost(&original, &decoded); loss != nil {
		return path
	}
	return preserved
}

type box[T any] struct {
	V T `json:"V"`
}

type hidden[T any] struct {
	V T `json:"-"`
}

type omitted[T any] struct {
	V T `json:",omitzero,omitempty"`
}

type money struct{ cents int }

// oneWay encodes itself, but is decoded as a plain struct.
type oneWay money

func (m oneWay) MarshalJSON() ([]byte, error) { return json.Marshal(map[string]int{"cents": m.cents}) }

// byPointer has methods that json.Marshal calls only if it is addressable.
type byPointer money

func (m *byPointer) MarshalJSON() ([]byte, error) { return []byte(strconv.Itoa(m.cents)), nil }

func (m *byPointer) UnmarshalJSON(text []byte) error {
	m.cents, _ = strconv.Atoi(string(text))
	return nil
}

// generated has both methods, like a model for which a tool has written them.
type generated struct {
	ID int `json:"-"`
}

func (generated) MarshalJSON() ([]byte, error) { return []byte("{}"), nil }
func (*generated) UnmarshalJSON([]byte) error  { return nil }

type masked string

func (masked) MarshalJSON() ([]byte, error) { return []byte(`"***"`), nil }

// tree restores the references to its parents.
type tree struct {
	Child  *tree `json:"child"`
	Parent *tree `json:"-"`
	parent *tree
}

func (t *tree) UnmarshalJSON(text []byte) error {
	type plain tree
	err := json.Unmarshal(text, (*plain)(t))
	if t.Child != nil {
		t.Child.Parent = t
		t.Child.parent = t
	}
	return err
}

// jsonMap rounds numbers, like the JSONMap of gorm.io/datatypes.
type jsonMap map[string]any

func (m jsonMap) MarshalJSON() ([]byte, error) { return json.Marshal(map[string]any(m)) }

func (m *jsonMap) UnmarshalJSON(text []byte) error { return json.Unmarshal(text, (*map[string]any)(m)) }

// renamed cannot decode the JSON that it has if it is not addressable.
type renamed struct {
	ID       int
	Currency string
}

type renamedJSON struct {
	ID       int    `json:"ID"`
	Currency string `json:"currency_code"`
}

func (r *renamed) MarshalJSON() ([]byte, error) { return json.Marshal(renamedJSON(*r)) }

func (r *renamed) UnmarshalJSON(text []byte) error { return json.Unmarshal(text, (*renamedJSON)(r)) }

// account keeps its password only if it is not addressable.
type account struct {
	Password string    `json:"Password"`
	ClosedAt time.Time `json:"ClosedAt"`
}

func (a *account) MarshalJSON() ([]byte, error) {
	return json.Marshal(map[string]time.Time{"ClosedAt": a.ClosedAt})
}

func (a *account) UnmarshalJSON(text []byte) error {
	type plain account
	return json.Unmarshal(text, (*plain)(a))
}

// unstable has other JSON each time, and decodes its time into another zone.
type unstable struct {
	Tags map[string]bool
	At   time.Time
}

type unstableJSON struct {
	Nonce string    `json:"Nonce"`
	Tags  []string  `json:"Tags"`
	At    time.Time `json:"At"`
}

func (u unstable) MarshalJSON() ([]byte, error) {
	return json.Marshal(unstableJSON{Nonce: rand.Text(), Tags: slices.Collect(maps.Keys(u.Tags)), At: u.At})
}

func (u *unstable) UnmarshalJSON(text []byte) error {
	var decoded unstableJSON
	err := json.Unmarshal(text, &decoded)
	*u = unstable{Tags: make(map[string]bool), At: decoded.At.UTC()}
	for _, tag := range decoded.Tags {
		u.Tags[tag] = true
	}
	return err
}

// wallClock has a format with neither a zone nor fractions of a second.
type wallClock struct{ time.Time }

func (c wallClock) MarshalJSON() ([]byte, error) { return json.Marshal(c.Format(time.DateTime)) }

func (c *wallClock) UnmarshalJSON(text []byte) (err error) {
	c.Time, err = time.ParseInLocation(strconv.Quote(time.DateTime), string(text), east)
	return err
}

// oneWayByPointer is encoded as an empty object unless it is addressable.
type oneWayByPointer money

func (m *oneWayByPointer) MarshalJSON() ([]byte, error) { return json.Marshal(m.cents) }

// milliseconds is a time with a format of its own.
type milliseconds time.Time

func (m milliseconds) MarshalJSON() ([]byte, error) {
	return json.Marshal(time.Time(m).Format("2006-01-02T15:04:05.000Z07:00"))
}

func (m *milliseconds) UnmarshalJSON(text []byte) error { return (*time.Time)(m).UnmarshalJSON(text) }

// labelled is a model whose pointer encodes it.
type labelled struct{ ShippedAt time.Time }

func (l *labelled) MarshalJSON() ([]byte, error) {
	return json.Marshal(map[string]any{"ShippedAt": l.ShippedAt, "Kind": "order"})
}

// defaulted fills in a field that its JSON leaves empty.
type defaulted renamedJSON

func (d defaulted) MarshalJSON() ([]byte, error) { return json.Marshal(renamedJSON(d)) }

func (d *defaulted) UnmarshalJSON(text []byte) error {
	err := json.Unmarshal(text, (*renamedJSON)(d))
	d.Currency = cmp.Or(d.Currency, "USD")
	return err
}

func TestLostNamesTheField(t *testing.T) {
	t.Parallel()
	type left struct{ ID int }
	type right struct{ ID int }
	type ambiguous struct {
		left
		right
	}
	type promoted struct {
		time.Time

		Amount int
	}
	for i, c := range []struct{ got, want string }{
		{lostOf(t, hidden[int]{7}), ".V"},
		{lostOf(t, hidden[*bool]{new(false)}), ".V"},
		{lostOf(t, hidden[time.Time]{time.Now()}), ".V"},
		{lostOf(t, hidden[gorm.Model]{gorm.Model{ID: 7}}), ".V.ID"},
		{lostOf(t, hidden[func()]{func() {}}), ".V"},
		{lostOf(t, &money{7}), ".cents"},
		{lostOf(t, box[[]money]{[]money{{}, {7}}}), ".V[].cents"},
		{lostOf(t, map[string]money{"ann": {7}}), "[].cents"},
		{lostOf(t, map[string]any{"ann": []any{money{7}}}), "[][].cents"},
		{lostOf[any](t, errors.New("declined")), ".s"},
		{lostOf(t, oneWay{7}), ".cents"},
		{lostOf(t, box[any]{oneWayByPointer{7}}), ".V.cents"},
		{lostOf(t, box[jsonMap]{jsonMap{"id": int64(1541815603606036481)}}), ".V"},
		{lostOf(t, box[jsonMap]{jsonMap{"amount": json.Number("1.123456789012345678")}}), ".V"},
		{lostOf(t, box[renamed]{renamed{ID: 7, Currency: "EUR"}}), ".V"},
		{lostOf(t, box[*account]{&account{ClosedAt: time.Time{}.In(east)}}), ".V"},
		{lostOf(t, generated{7}), ".ID"},
		{lostOf(t, ambiguous{left: left{7}}), ".left.ID"},
		{lostOf(t, promoted{Time: time.Now(), Amount: 7}), ".Amount"},
		{lostOf(t, url.URL{User: url.User("ann")}), ".User.username"},
		{lostOf(t, box[masked]{"token"}), ".V"},
		{lostOf(t, box[string]{"\xff"}), ".V"},
		{lostOf(t, map[string]int{"\xff": 7}), "[]"},
	} {
		if c.got != c.want {
			t.Errorf("case %d: lost %s, want %s", i, c.got, c.want)
		}
	}
}

func TestEqualValuesLoseNothing(t *testing.T) {
	t.Parallel()
	now := time.Now()
	localZero := time.Time{}.In(time.FixedZone("", 3600))
	root := &tree{Child: &tree{}}
	root.Child.Parent = root
	root.Child.parent = root
	type day struct{ time.Time }
	type guarded struct {
		Mutex sync.Mutex `json:"-"`
		Count int
	}
	for i, got := range []string{
		lostOf(t, gorm.Model{ID: 7, CreatedAt: now, UpdatedAt: time.Time{}.In(time.FixedZone("", 0)), DeletedAt: gorm.DeletedAt{Time: now}}),
		lostOf(t, box[*gorm.DeletedAt]{&gorm.DeletedAt{}}),
		lostOf(t, omitted[time.Time]{localZero}),
		lostOf(t, omitted[[]int]{[]int{}}),
		lostOf(t, omitted[*bool]{new(false)}),
		lostOf(t, hidden[map[string]int]{map[string]int{}}),
		lostOf(t, day{now}),
		lostOf(t, map[time.Time]time.Duration{now: time.Second}),
		lostOf(t, new(big.Int).Sub(big.NewInt(7), big.NewInt(7))),
		lostOf(t, big.NewRat(7, 3)),
		lostOf(t, pgtype.Numeric{Int: big.NewInt(0), Exp: 0, Valid: true}),
		lostOf(t, pgtype.Numeric{Int: big.NewInt(150), Exp: -2, Valid: true}),
		lostOf(t, netip.MustParseAddr("192.0.2.1")),
		lostOf(t, sql.Null[time.Time]{V: now, Valid: true}),
		lostOf(t, box[json.RawMessage]{json.RawMessage(" [ 1 ]")}),
		lostOf(t, box[*json.RawMessage]{new(json.RawMessage("null"))}),
		lostOf(t, box[[]byte]{[]byte("\xff")}),
		lostOf(t, box[float32]{0.1}),
		lostOf(t, &byPointer{7}),
		lostOf(t, box[byPointer]{byPointer{7}}),
		lostOf(t, &renamed{ID: 7, Currency: "EUR"}),
		lostOf(t, account{Password: "secret", ClosedAt: now}),
		lostOf(t, jsonMap{"int": 7, "price": json.Number("1.50"), "large": json.Number("1e18"), "time": now, "model": gorm.Model{ID: 7}}),
		lostOf(t, unstable{Tags: map[string]bool{"a": true, "b": true, "c": true}, At: now.In(time.FixedZone("", 3600))}),
		lostOf(t, wallClock{now.In(east)}),
		lostOf(t, wallClock{time.Time{}.In(east)}),
		lostOf(t, box[milliseconds]{milliseconds(time.Time{}.In(east))}),
		lostOf(t, []labelled{{time.Time{}.In(west)}}),
		lostOf(t, defaulted{ID: 7}),
		lostOf(t, &guarded{Count: 7}),
		lostOf(t, root),
		lostOf(t, map[string]any{
			"int": 7, "large": int64(1<<60 + 1), "time": now, "pointer": &now, "nil": (*money)(nil), "no list": []int(nil), "bytes": []byte{7},
			"model": gorm.Model{ID: 7}, "price": oneWay{7}, "raw": json.RawMessage("null"), "number": json.Number("1.50"),
			"deleted": gorm.DeletedAt{Time: now},
		}),
	} {
		if got != preserved {
			t.Errorf("case %d: lost %q, want nothing", i, got)
		}
	}
}

func BenchmarkLost(b *testing.B) {
	for _, count := range []int{1, 1000} {
		original := make([]gorm.Model, count)
		for i := range original {
			original[i] = gorm.Model{ID: 7, CreatedAt: time.Now(), UpdatedAt: time.Now()}
		}
		var decoded []gorm.Model
		b.Run("JSON of "+strconv.Itoa(count), func(b *testing.B) {
			for b.Loop() {
				text, _ := exactjson.Marshal(original)
				decoded = nil
				_ = exactjson.Unmarshal(text, &decoded)
			}
		})
		b.Run("check of "+strconv.Itoa(count), func(b *testing.B) {
			for b.Loop() {
				_, _ = exactjson.Lost(&original, &decoded)
			}
		})
	}
}
