package sqlite

import (
	"path/filepath"
	"testing"
)

func TestMemoryJournalIsHarmlessWithoutAFile(t *testing.T) {
	t.Parallel()
	for problem, want := range map[string]bool{
		memoryJournal + filepath.Join(t.TempDir(), "absent.db"): true,
		memoryJournal + t.TempDir():                             false,
		"it needs the primary key":                              false,
	} {
		if got := (Dialect{}).Harmless(problem); got != want {
			t.Errorf("Harmless(%q) = %t", problem, got)
		}
	}
}
