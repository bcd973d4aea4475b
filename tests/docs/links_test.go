//go:build lint

package docs

import (
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
)

var (
	link = regexp.MustCompile(`\]\(([^)\s#]*)#?([^)\s]*)\)`)

	// pageReference matches a page of the manual in a comment or a message, such as docs/operations.md#web-ui.
	pageReference = regexp.MustCompile(`\b(docs/[a-z/-]+\.md)(?:#([a-z-]+))?`)
)

// Every relative link in a Markdown file leads to an existing file and heading.
func TestLinksResolve(t *testing.T) {
	t.Parallel()
	if !fileExists("examples") {
		t.Skip("the published module lacks the nested modules")
	}
	texts := repositoryFiles(t, ".md")
	for file, text := range texts {
		prose := codeSpan.ReplaceAllString(fencedBlock.ReplaceAllString(text, ""), "")
		for _, match := range link.FindAllStringSubmatch(prose, -1) {
			if strings.HasPrefix(match[1], "https://") {
				continue
			}
			target := file
			if match[1] != "" {
				target = path.Join(path.Dir(file), match[1])
			}
			if !targetExists(texts, target, match[2]) {
				t.Errorf("%s: broken link %s", file, match[0])
			}
		}
	}
}

// Every page that a comment, an error, a help text or an alert refers to exists.
func TestSourceRefersToExistingPages(t *testing.T) {
	t.Parallel()
	texts := documents(t)
	for _, extension := range []string{".go", ".sql", ".yml"} {
		for file, source := range repositoryFiles(t, extension) {
			for _, match := range pageReference.FindAllStringSubmatch(source, -1) {
				if !targetExists(texts, match[1], match[2]) {
					t.Errorf("%s: no page %s", file, match[0])
				}
			}
		}
	}
}

// targetExists reports whether the repository has the file and, unless anchor is empty, the heading.
func targetExists(texts map[string]string, file, anchor string) bool {
	if !fileExists(file) {
		return false
	}
	return anchor == "" || slices.Contains(anchors(fencedBlock.ReplaceAllString(texts[file], "")), anchor)
}
