package sanitize

import (
	"strings"
	"testing"
	"unicode/utf8"
)

func TestOnlyAmbiguousNamesAreQuoted(t *testing.T) {
	t.Parallel()
	for _, test := range []struct{ name, page, terminal string }{
		{"ord 1", `ord 1`, `ord 1`},
		{`POST /注文 "k"`, `POST /注文 "k"`, `POST /注文 "k"`},
		{"注文 ", `"注文 "`, `'注文 '`},
		{" ord 1", `" ord 1"`, `' ord 1'`},
		{"ord   1", `"ord \x20 1"`, `'ord   1'`},
		{"ord\t1", `"ord\t1"`, `$'ord\0111'`},
		{"ord\u00a01", `"ord\u00a01"`, `$'ord\302\2401'`},
		{"ord\u200e", `"ord\u200e"`, `$'ord\342\200\216'`},
		{"注\u200c文", `"注\u200c文"`, `$'注\342\200\214文'`},
		{"ord\xff'", `"ord\xff'"`, `$'ord\377\047'`},
		{"ord\ufe0f", `"ord\ufe0f"`, `$'ord\357\270\217'`},
		{`"ord "`, `"\"ord \""`, `"ord "`},
		{`'ord '`, `'ord '`, `''\''ord '\'''`},
	} {
		if got := Name(test.name); got != test.page {
			t.Errorf("Name(%q): got %s, want %s", test.name, got, test.page)
		}
		if got := ShellName(test.name); got != test.terminal {
			t.Errorf("ShellName(%q): got %s, want %s", test.name, got, test.terminal)
		}
	}
}

// A displayed name survives HTML and pasting, and no pasted text gives a name that a database would reject.
func FuzzName(f *testing.F) {
	for _, name := range []string{"", " ", "a    b", `a \x20b`, `"a"`, `" a"`, "`a `", "\ufeffa", "a\u3164", `"\x00"`, `"\xff"`} {
		f.Add(name)
	}
	isStorable := func(name string) bool { return utf8.ValidString(name) && !strings.Contains(name, "\x00") }
	f.Fuzz(func(t *testing.T, name string) {
		if !isStorable(name) {
			return
		}
		if got := ParseName(Trim(Line(Name(name)))); got != name {
			t.Errorf("got %q, want %q", got, name)
		}
		if got := ParseName(name); !isStorable(got) {
			t.Errorf("ParseName(%q): got %q, want a name that can be stored", name, got)
		}
	})
}
