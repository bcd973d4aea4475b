package migrations

import (
	"strings"
	"testing"
)

// A vendored copy may have the line ends of Windows. Without the partitions or the end of the Up part, each Up would
// lose something.
func TestLineEndsChangeNothing(t *testing.T) {
	t.Parallel()
	partitioned, err := newTarget(options{partitions: 4})
	if err != nil {
		t.Fatal(err)
	}
	text, err := FS.ReadFile("00001_create_idempotency_keys.sql")
	if err != nil {
		t.Fatal(err)
	}
	got := partitioned.render(strings.ReplaceAll(string(text), "\n", "\r\n"))
	want := partitioned.render(string(text))
	if got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
