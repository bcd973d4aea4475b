package exactjson_test

import (
	"database/sql"
	"encoding/json"
	"math/big"
	"slices"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/exactjson"
)

// These are the offsets of Shanghai and New York before standard time.
var (
	east = time.FixedZone("", 8*3600+5*60+43)
	west = time.FixedZone("", -(4*3600 + 56*60 + 2))
)

// date is like the Date of gorm.io/datatypes.
type date time.Time

func (d date) MarshalJSON() ([]byte, error) { return time.Time(d).MarshalJSON() }

// parcel passes its fields to json.Marshal.
type parcel struct{ Stops []*box[time.Time] }

func (p parcel) MarshalJSON() ([]byte, error) { return json.Marshal(p.Stops) }

func assertEncoding(t *testing.T, v any, want string) {
	t.Helper()
	if got, err := exactjson.Marshal(v); err != nil || string(got) != want {
		t.Errorf("%T: got %s, %v; want %s", v, got, err, want)
	}
}

func TestMarshalKeepsTheInstantAndTheDate(t *testing.T) {
	t.Parallel()
	type embedding struct{ time.Time }
	for at, want := range map[time.Time]string{
		time.Time{}.In(east):                    `"0001-01-01T00:00:00Z"`,
		time.Time{}.In(west):                    `"0001-01-01T00:00:00Z"`,
		time.Date(1880, 1, 1, 0, 0, 0, 0, east): `"1880-01-01T00:00:17+08:06"`,
		time.Date(1880, 1, 1, 0, 0, 0, 5, west): `"1880-01-01T00:00:02.000000005-04:56"`,
	} {
		for _, v := range []any{at, &at, date(at), embedding{at}, gorm.DeletedAt{Time: at, Valid: true}} {
			assertEncoding(t, v, want)
		}
		assertEncoding(t, sql.Null[time.Time]{V: at, Valid: true}, `{"V":`+want+`,"Valid":true}`)
		assertEncoding(t, map[time.Time]any{at: at}, `{`+want+`:`+want+`}`)
		assertEncoding(t, jsonMap{"at": at}, `{"at":`+want+`}`)
		assertEncoding(t, &labelled{at}, `{"Kind":"order","ShippedAt":`+want+`}`)
		assertEncoding(t, parcel{Stops: []*box[time.Time]{{at}, nil}}, `[{"V":`+want+`},null]`)
	}
}

// item refers back to its list, which it does not encode.
type item struct {
	At       time.Time
	Siblings []item
}

func (i item) MarshalJSON() ([]byte, error) { return i.At.MarshalJSON() }

func TestMarshalSurvivesACycleThatIsNotEncoded(t *testing.T) {
	t.Parallel()
	items := []item{{At: time.Time{}.In(east)}}
	items[0].Siblings = items
	assertEncoding(t, items, `["0001-01-01T00:00:00Z"]`)
}

func TestMarshalCallsTheMethodsOfAPointer(t *testing.T) {
	t.Parallel()
	assertEncoding(t, byPointer{7}, `7`)
	assertEncoding(t, map[string]any{"int": *big.NewInt(7), "rat": *big.NewRat(1, 3)}, `{"int":7,"rat":"1/3"}`)
}

func TestMarshalIsOtherwiseLikePackageJSON(t *testing.T) {
	t.Parallel()
	type named struct {
		money `json:"money"`
	}
	unset := time.Time{}.In(east)
	for _, v := range []any{
		time.Now(), wallClock{unset}, account{Password: "secret"}, oneWayByPointer{7}, named{money: money{7}}, (*time.Time)(nil), (*byPointer)(nil),
		map[masked]string{"<": "\xff"}, box[json.Marshaler]{}, omitted[time.Time]{unset}, omitted[byPointer]{},
		box[string]{unset.Format(time.RFC3339)},
	} {
		want, err := json.Marshal(v)
		if err != nil {
			t.Fatal(err)
		}
		assertEncoding(t, v, string(want))
	}
}

func BenchmarkMarshal(b *testing.B) {
	models := slices.Repeat([]gorm.Model{{ID: 7, CreatedAt: time.Now().In(time.FixedZone("", 3600))}}, 1000)
	for name, marshal := range map[string]func(any) ([]byte, error){"exact": exactjson.Marshal, "standard": json.Marshal} {
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				if _, err := marshal(models); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}
