package canonjson_test

import (
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"unicode/utf16"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
)

func nested(open string, levels int, end string) string {
	return strings.Repeat(open, levels) + "1" + strings.Repeat(end, levels)
}

func canonical(t *testing.T, body string, ignore ...string) (string, error) {
	t.Helper()
	var pointers []canonjson.Pointer
	for _, text := range ignore {
		pointer, err := canonjson.ParsePointer(text)
		if err != nil {
			t.Fatal(err)
		}
		pointers = append(pointers, pointer)
	}
	text, err := canonjson.Canonical([]byte(body), pointers)
	return string(text), err
}

// Digests of these forms are stored in databases. If a form changed, duplicates would be reported as mismatches.
func TestCanonicalFormIsStable(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ ignore, body, want string }{
		{"", " { \"a\" :\t[ 1 , true,false, null ]\r\n} \n", `{"a":[1,true,false,null]}`},
		{"", `{"b":1,"\u0061":2,"aa":3,"":4,"A":{"d":1,"c":2}}`, `{"":4,"A":{"c":2,"d":1},"a":2,"aa":3,"b":1}`},
		{"", "{\"😀\":1,\"\uFB01\":2}", "{\"\uFB01\":2,\"😀\":1}"},                             // Sorted by bytes, not by UTF-16.
		{"", `{"#":1,"\\":2,"]":3,"\"":4,"\n":5}`, `{"\u000a":5,"\"":4,"#":1,"\\":2,"]":3}`}, // Sorted by decoded name.
		{"", `[3,1,{},[],"",[[]],{"a":{"a":1}}]`, `[3,1,{},[],"",[[]],{"a":{"a":1}}]`},
		{"", `[1,1.0,1e0,1E+0,-0,9007199254740993,1e999999999999]`, `[1,1.0,1e0,1E+0,-0,9007199254740993,1e999999999999]`},
		{"", `"\u0041\/\u00e4\u20AC\uD83D\uDE00\u2028<>&\ufffd\u007f"`, "\"A/ä€😀\u2028<>&\uFFFD\u007f\""},
		{"", `"\"\\\b\f\n\r\t\u0000\u001F\\ud800"`, `"\"\\\u0008\u000c\u000a\u000d\u0009\u0000\u001f\\ud800"`},
		{"", nested("[", 512, "]"), nested("[", 512, "]")},
		{"/a", `{"\u0061":1,"A":2,"aa":3,"b":{"a":4}}`, `{"A":2,"aa":3,"b":{"a":4}}`},
		{"/a", `[{"a":1}]`, `[{"a":1}]`},
		{"/ //", `{"":{"":1,"a":2},"b":3}`, `{"b":3}`},
		{"//", `{"":{"":1,"a":2},"b":3}`, `{"":{"a":2},"b":3}`},
		{"/a/0/b /a/2 /00 /-", `{"a":[{"b":1},{"b":2},3,4],"b":5}`, `{"a":[{},{"b":2},4],"b":5}`},
		{"/0 /10", `[0,1,2,3,4,5,6,7,8,9,10,11]`, `[1,2,3,4,5,6,7,8,9,11]`},
		{"/a~1b /c~0d /e~01f /ä", `{"a/b":1,"c~d":2,"e~1f":3,"e/f":4,"ä":5}`, `{"e/f":4}`},
	} {
		got, err := canonical(t, c.body, strings.Fields(c.ignore)...)
		if err != nil || got != c.want {
			t.Errorf("%.80s without %q\n got %.80s, %v\nwant %.80s", c.body, c.ignore, got, err, c.want)
		}
	}
}

// Every encoding of a value has the same canonical form.
func TestEquivalentEncodingsHaveOneForm(t *testing.T) {
	t.Parallel()
	const want = `{"":[{"a":"\u000a\"\\/é😀","b":{"x":[],"y":{"":{}}}},true],"\"":12,"#":[[null],-3],"ﬁ":"","😀":"]},:[{"}`
	var value any
	if err := json.Unmarshal([]byte(want), &value); err != nil {
		t.Fatal(err)
	}
	random := rand.New(rand.NewPCG(1, 2))
	for range 1000 {
		body := encodeRandomly(random, value)
		if got, err := canonical(t, body); err != nil || got != want {
			t.Fatalf("%s\n got %s, %v\nwant %s", body, got, err, want)
		}
	}
}

// encodeRandomly encodes a value with random member order, white space and escapes.
func encodeRandomly(random *rand.Rand, value any) string {
	space := " \t\r\n"[random.IntN(5):]
	var parts []string
	switch value := value.(type) {
	case map[string]any:
		for _, name := range slices.Sorted(maps.Keys(value)) {
			parts = append(parts, encodeRandomly(random, name)+":"+encodeRandomly(random, value[name]))
		}
		random.Shuffle(len(parts), func(i, j int) { parts[i], parts[j] = parts[j], parts[i] })
		return space + "{" + strings.Join(parts, ",") + "}" + space
	case []any:
		for _, element := range value {
			parts = append(parts, encodeRandomly(random, element))
		}
		return space + "[" + strings.Join(parts, ",") + "]" + space
	case string:
		if random.IntN(2) == 0 {
			for _, unit := range utf16.Encode([]rune(value)) {
				parts = append(parts, fmt.Sprintf(`\u%04X`, unit))
			}
			return space + `"` + strings.Join(parts, "") + `"` + space
		}
	}
	text, _ := json.Marshal(value)
	return space + string(text) + space
}

// Input without a canonical form is digested as raw bytes. Accepting it here could give different inputs the same
// digest.
func TestCanonicalRejectsAmbiguousInput(t *testing.T) {
	t.Parallel()
	for problem, bodies := range map[string][]string{
		"not one JSON value": {``, ` `, `nul`, `01`, `[1,]`, `[1 2]`, `{"a" 1}`, `{a:1}`, `"a`, "\"\n\"", "\ufeff1", `1 2`, `{}{}`, `[]]`, "1\x00"},
		"a repeated name":    {`{"a":1,"b":2,"a":1}`, `{"a":1,"\u0061":2}`, `[{"x":{"":1,"":2}}]`},
		"invalid UTF-8":      {"\"\xff\"", "\"\xc0\x80\"", "\"\xed\xa0\x80\"", "{\"\xe2\x82\":1}"},
		"half a surrogate pair": {
			`"\ud800"`, `"\udc00\ud800"`, `"\uD800\uD800"`, `"\ud800x"`, `"\ud800\u0041"`, `"\ud83d\\\ude00"`, `{"\ud83d\ude00\ude00":1}`,
		},
		"nested too deeply": {nested("[", 513, "]"), nested(`{"a":`, 513, "}"), nested("[", 1<<20, "]")},
	} {
		for _, body := range bodies {
			if got, err := canonical(t, body); err == nil {
				t.Errorf("%s: %.80q: got %.80q, want an error", problem, body, got)
			}
			if got, err := canonical(t, `{"ignored":`+body+`}`, "/ignored"); err == nil {
				t.Errorf("%s: ignored value %.80q: got %.80q, want an error", problem, body, got)
			}
		}
	}
}

func TestParsePointer(t *testing.T) {
	t.Parallel()
	for _, text := range []string{"", "a", "a/b", "#/a", "$.a", " /a", "/~", "/a~", "/~2", "/~~", "/~a/b", "/a/~"} {
		if pointer, err := canonjson.ParsePointer(text); err == nil {
			t.Errorf("ParsePointer(%q) = %q, want an error", text, pointer)
		}
	}
}

// Canonical should be no slower than json.Unmarshal, at any payload size and depth.
func BenchmarkCanonical(b *testing.B) {
	const event = `{"id": "evt_1", "created": 1718900000, "livemode": false, "pending_webhooks": 2, "api_version": "2024-06-20",
		"data": {"object": {"id": "pi_1", "amount": 2000, "customer": null, "description": "5 \"caf\u00e9s\"\n"}}}`
	for _, c := range []struct{ events, levels int }{{4, 0}, {120, 0}, {4000, 0}, {2, 40}, {100, 400}, {4000, 400}} {
		list := "[" + strings.Repeat(event+",", c.events) + "1]"
		body := []byte(strings.Repeat(`{"b":`, c.levels) + list + strings.Repeat(`,"a":1}`, c.levels))
		for name, read := range map[string]func() error{
			"Canonical": func() error { _, err := canonjson.Canonical(body, nil); return err },
			"Unmarshal": func() error { var value any; return json.Unmarshal(body, &value) },
		} {
			b.Run(fmt.Sprintf("bytes=%d,levels=%d/%s", len(body), c.levels, name), func(b *testing.B) {
				b.ReportAllocs()
				for b.Loop() {
					if err := read(); err != nil {
						b.Fatal(err)
					}
				}
			})
		}
	}
}
