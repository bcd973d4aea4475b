//go:build lint

package docs

import (
	"strings"
	"testing"
)

// To add text beyond these limits, delete something that fewer readers need.
const (
	maxWordsInAll   = 40_000
	maxWordsToAdopt = 2_800
)

func TestManualIsShort(t *testing.T) {
	t.Parallel()
	texts := repositoryFiles(t, ".md")
	delete(texts, "docs/reference/cli.md") // It is generated from the CLI's help.
	var total int
	for _, text := range texts {
		total += len(strings.Fields(text))
	}
	if total > maxWordsInAll {
		t.Errorf("the Markdown files have %d words, want at most %d", total, maxWordsInAll)
	}
	if words := len(strings.Fields(texts["README.md"] + texts["docs/existing-apps.md"])); words > maxWordsToAdopt {
		t.Errorf("the README and docs/existing-apps.md have %d words, want at most %d", words, maxWordsToAdopt)
	}
}
