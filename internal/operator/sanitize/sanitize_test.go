package sanitize

import (
	"bytes"
	"encoding/json"
	"strings"
	"testing"
)

// IndentJSON changes only white space, matches json.Indent for shallow input, and has a bounded output.
func FuzzIndentJSON(f *testing.F) {
	for _, text := range []string{
		``, `not JSON`, `{"a": 1`, `12`, `"a\\"`, ` { } `, `[[],{},[{}]]`, `{"a\"[,:":[1,-2.5e3,null],"b":{"c":"{}\\"}}`,
		nested(maxIndentDepth, "1,2"), nested(maxIndentDepth, strings.Repeat("1,", 1000)+"[]"), nested(9990, `{"a":1,"b":2}`),
	} {
		f.Add([]byte(text))
	}
	f.Fuzz(func(t *testing.T, text []byte) {
		got := IndentJSON(text)
		var want, compacted bytes.Buffer
		if json.Compact(&want, text) != nil {
			if !bytes.Equal(got, text) {
				t.Errorf("got %q, want invalid JSON unchanged", got)
			}
			return
		}
		if err := json.Compact(&compacted, got); err != nil || compacted.String() != want.String() {
			t.Errorf("got %.200q and error %v, want the same value", got, err)
		}
		if limit := 25 * len(text); len(got) > limit {
			t.Errorf("got %d bytes, want at most %d", len(got), limit)
		}
		if isShallow := bytes.Count(text, []byte("["))+bytes.Count(text, []byte("{")) <= maxIndentDepth; isShallow {
			var indented bytes.Buffer
			if err := json.Indent(&indented, want.Bytes(), "", "  "); err != nil || indented.String() != string(got) {
				t.Errorf("got %q, want %q", got, &indented)
			}
		}
	})
}

func TestIndentJSONKeepsADeepValueOnOneLine(t *testing.T) {
	t.Parallel()
	const deep = `{"a":[1,2],"b":{}}`
	got := string(IndentJSON([]byte(nested(maxIndentDepth, deep+",3"))))
	indent := "\n" + strings.Repeat("  ", maxIndentDepth)
	if want := "[" + indent + deep + "," + indent + "3\n"; !strings.Contains(got, want) {
		t.Errorf("want %q in\n%s", want, got)
	}
}

func TestIndenterAcceptsOneByteAtATime(t *testing.T) {
	t.Parallel()
	text := []byte(` { "a\"[, :" : [ ], "b\\": [ { }, 1 ] } `)
	var got bytes.Buffer
	indenter := NewIndenter(&got)
	for i := range text {
		_, _ = indenter.Write(text[i : i+1])
	}
	if err := indenter.Flush(); err != nil || !bytes.Equal(got.Bytes(), IndentJSON(text)) {
		t.Errorf("got %q and error %v, want %q", &got, err, IndentJSON(text))
	}
}

func nested(depth int, inner string) string {
	return strings.Repeat("[", depth) + inner + strings.Repeat("]", depth)
}

func TestExcerptKeepsBothEnds(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{"注文 7: EOF": "注文 7: EOF", "注文 7: send the receipt: EOF": "注文 7… EOF"} {
		if got := Excerpt(text, 9); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
