package migrations

import (
	"strings"
	"testing"
)

// A vendored copy on Windows may have CRLF line endings. They must not hide the CREATE TABLE that gets the partitions, or
// the end of the Up section.
func TestRenderAcceptsCRLF(t *testing.T) {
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
