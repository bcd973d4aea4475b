//go:build lint || exhaustive

package docs

import (
	"fmt"
	"io/fs"
	"os"
	"regexp"
	"strings"
	"testing"
	"unicode"
)

// documents returns the contents of the Markdown files, by their paths relative to the repository's root.
func documents(t *testing.T) map[string]string {
	t.Helper()
	repository := os.DirFS(root)
	texts := make(map[string]string)
	for _, pattern := range []string{"*.md", "docs/*.md", "docs/*/*.md", "bench/*.md", "contrib/*.md"} {
		files, err := fs.Glob(repository, pattern)
		requireNoError(t, err)
		for _, file := range files {
			text, err := fs.ReadFile(repository, file)
			requireNoError(t, err)
			texts[file] = string(text)
		}
	}
	return texts
}

// codeBlock is a fenced code block in a document.
type codeBlock struct {
	file string
	// position is the file and line where the code starts.
	position string
	text     string
}

var fencedBlock = regexp.MustCompile("(?ms)^ *```(.*?)\n(.*?)^ *```$")

// codeBlocks returns the blocks of one language from all documents.
func codeBlocks(t *testing.T, language string) []codeBlock {
	t.Helper()
	var blocks []codeBlock
	for file, text := range documents(t) {
		for _, match := range fencedBlock.FindAllStringSubmatchIndex(text, -1) {
			line := 1 + strings.Count(text[:match[4]], "\n")
			block := codeBlock{file: file, position: fmt.Sprintf("%s:%d", file, line), text: text[match[4]:match[5]]}
			switch got := text[match[2]:match[3]]; got {
			case language:
				blocks = append(blocks, block)
			case "go", "sh", "sql", "mermaid", "text":
			default:
				t.Errorf("%s: got language %q, want go, sh, sql, mermaid or text", block.position, got)
			}
		}
	}
	if len(blocks) == 0 {
		t.Fatalf("no document has a %s block", language)
	}
	return blocks
}

var heading = regexp.MustCompile(`(?m)^#+ +(.*)$`)

// anchors returns the anchors that GitHub generates for a document's headings.
func anchors(text string) []string {
	var found []string
	for _, title := range heading.FindAllStringSubmatch(text, -1) {
		found = append(found, strings.Map(func(r rune) rune {
			switch {
			case r == ' ':
				return '-'
			case r == '-' || r == '_' || unicode.IsLetter(r) || unicode.IsDigit(r):
				return unicode.ToLower(r)
			}
			return -1
		}, title[1]))
	}
	return found
}
