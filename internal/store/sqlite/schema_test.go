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
		"it must have the primary key":                                 false,
	} {
		got := isHarmless(problem)
		if got != want {
			t.Errorf("isHarmless(%q): got %t, want %t", problem, got, want)
		}
	}
}
