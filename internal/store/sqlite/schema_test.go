package sqlite

import (
	"path/filepath"
	"testing"
)

func TestMemoryJournalIsHarmlessWithoutAFile(t *testing.T) {
	t.Parallel()
	for problem, want := range map[string]bool{
		memoryJournalProblem + filepath.Join(t.TempDir(), "absent.db"): true,
		memoryJournalProblem + t.TempDir():                             false,
		"it needs the primary key":                                     false,
	} {
		if got := isHarmless(problem); got != want {
			t.Errorf("isHarmless(%q): got %t, want %t", problem, got, want)
		}
	}
}
