package migrations

import (
	"strings"
	"testing"
)

// A vendored copy may have the line ends of Windows. Without the partitions or the end of the Up part, each Up would
// lose something.
func TestLineEndsChangeNothing(t *testing.T) {
	t.Parallel()
	made := &target{partitions: 4, on: onPostgres{}}
	text, err := FS.ReadFile("00001_create_idempotency_keys.sql")
	if err != nil {
		t.Fatal(err)
	}
	if got, want := made.render(strings.ReplaceAll(string(text), "\n", "\r\n")), made.render(string(text)); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
