//go:build lint

package docs

import (
	"strings"
	"testing"
)

// A table cell holds a value or a phrase. Longer text is easier to read as a paragraph or a list.
func TestTableCellsAreShort(t *testing.T) {
	t.Parallel()
	const maxWords = 12
	for file, text := range repositoryFiles(t, ".md") {
		for line := range strings.Lines(fencedBlock.ReplaceAllString(text, "")) {
			if !strings.HasPrefix(strings.TrimSpace(line), "|") {
				continue
			}
			for cell := range strings.SplitSeq(codeSpan.ReplaceAllString(line, "code"), "|") {
				if words := len(strings.Fields(cell)); words > maxWords {
					t.Errorf("%s: got %d words in a cell, want at most %d:%s", file, words, maxWords, cell)
				}
			}
		}
	}
}
