package migrations

import (
	"strings"
	"testing"
	"testing/fstest"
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

func TestSQLiteScriptRunsALaterInboxMigration(t *testing.T) {
	t.Parallel()
	keys, err := newTarget(options{dialect: "sqlite"})
	if err != nil {
		t.Fatal(err)
	}
	inbox := keys.inbox()
	inbox.files = fstest.MapFS{
		"01001_create.sql":   {Data: []byte(upAnnotation + "SELECT 1001;\n")},
		"01002_ordering.sql": {Data: []byte(upAnnotation + "\nALTER TABLE a;\n")},
		"01004_next.sql":     {Data: []byte(upAnnotation + "SELECT 1004;\n")},
	}
	script := inbox.script()
	for _, line := range []string{"SELECT 1001;", "-- ALTER TABLE a;", "SELECT 1004;"} {
		if !strings.Contains(script, "\n"+line+"\n") {
			t.Errorf("want the line %q in\n%s", line, script)
		}
	}
}
