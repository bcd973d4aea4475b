//go:build lint

package main

import (
	"os"
	"path/filepath"
	"testing"
)

// Every pattern matches exactly once, and every named test exists. This test runs no mutant.
func TestMutantsAreUpToDate(t *testing.T) {
	t.Parallel()
	root := repositoryRoot(t)
	if _, err := os.Stat(filepath.Join(root, "examples")); err != nil {
		t.Skip("the published module lacks the nested modules, which have some of the tests")
	}
	seen := make(map[string]bool)
	for _, m := range allMutants {
		if seen[m.name] {
			t.Errorf("%s: duplicate name", m.name)
		}
		seen[m.name] = true
		if err := m.validate(root); err != nil {
			t.Errorf("%s: %v", m.name, err)
		}
	}
}
