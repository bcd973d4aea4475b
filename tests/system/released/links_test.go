package released

import (
	"go/scanner"
	"go/token"
	"io/fs"
	"os"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

var (
	// pageReference matches docs/PAGE.md, docs/PAGE.md#anchor and docs/PAGE.md, "Heading".
	pageReference = regexp.MustCompile(`\b(docs/[\w/-]+\.md)(?:#([\w-]+)|, "([^"]+)")?`)
	fencedBlock   = regexp.MustCompile("(?s)```.*?```")
	heading       = regexp.MustCompile(`(?m)^#+ +(.*)$`)
	notInAnchor   = regexp.MustCompile(`[^\pL\pN_ -]`)
)

// link is a page of the manual, and optionally one of its headings.
type link struct{ page, anchor string }

// Released programs keep printing their errors, remedies and help, so the pages and headings that they name must stay.
func TestReleasedMessagesLinkToExistingPages(t *testing.T) {
	t.Parallel()
	for _, v := range released {
		t.Run(v.name, func(t *testing.T) {
			links := v.messageLinks(t)
			if len(links) == 0 {
				t.Fatal("no message names a page")
			}
			for target, file := range links {
				target.check(t, file)
			}
		})
	}
}

func TestReleasedGodocLinksToExistingHeadings(t *testing.T) {
	t.Parallel()
	link{page: "docs/existing-apps.md", anchor: "testing-for-races"}.check(t, "the godoc of Hammer in 0.9.0")
	link{page: "docs/testing.md", anchor: "races-in-the-middle-of-a-handler"}.check(t, "the godoc of Hammer in 0.11.0")
	link{page: "docs/existing-apps.md", anchor: "locks"}.check(t, "the godoc of Lock in 0.4.0")
}

// check fails the test if the checkout lacks the page or its heading.
func (l link) check(t *testing.T, origin string) {
	t.Helper()
	text, exists := readFiles(t, head, l.page)[l.page]
	if !exists {
		t.Errorf("%s names %s, which does not exist", origin, l.page)
		return
	}
	headings := heading.FindAllStringSubmatch(fencedBlock.ReplaceAllString(text, ""), -1)
	isTarget := func(match []string) bool { return anchorOf(match[1]) == l.anchor }
	if l.anchor != "" && !slices.ContainsFunc(headings, isTarget) {
		t.Errorf("%s names %s#%s: keep that heading, with a link if its text has moved", origin, l.page, l.anchor)
	}
}

// anchorOf returns the anchor that GitHub generates for a heading.
func anchorOf(title string) string {
	return strings.ReplaceAll(notInAnchor.ReplaceAllString(strings.ToLower(title), ""), " ", "-")
}

// messageLinks returns the links in a version's messages, each with a file that contains it.
func (v version) messageLinks(t *testing.T) map[link]string {
	t.Helper()
	links := make(map[link]string)
	files := os.DirFS(v.source)
	requireNoError(t, fs.WalkDir(files, ".", func(name string, entry fs.DirEntry, err error) error {
		isTest := strings.HasSuffix(name, "_test.go") || strings.HasPrefix(name, "tests/") || strings.Contains(name, "testdata/")
		if err != nil || entry.IsDir() || isTest {
			return err
		}
		source, err := fs.ReadFile(files, name)
		if err != nil {
			return err
		}
		for _, match := range pageReference.FindAllStringSubmatch(messages(t, name, source), -1) {
			links[link{page: match[1], anchor: anchorOf(match[2] + match[3])}] = name
		}
		return nil
	}))
	return links
}

// messages returns the text of a file that can reach a user. Templates, migrations, dashboards and alert rules count in full.
func messages(t *testing.T, name string, source []byte) string {
	t.Helper()
	switch path.Ext(name) {
	case ".go":
		return stringLiterals(t, source)
	case ".html", ".sql", ".json", ".yml":
		return string(source)
	}
	return ""
}

// stringLiterals returns the strings of a Go file on separate lines. Strings that are joined with + stay together.
func stringLiterals(t *testing.T, source []byte) string {
	t.Helper()
	var tokens scanner.Scanner
	tokens.Init(token.NewFileSet().AddFile("", -1, len(source)), source, nil, 0)
	var text strings.Builder
	for {
		_, kind, literal := tokens.Scan()
		if kind == token.EOF {
			return text.String()
		}
		if kind == token.STRING {
			value, err := strconv.Unquote(literal)
			requireNoError(t, err)
			text.WriteString(value)
		} else if kind != token.ADD {
			text.WriteByte('\n')
		}
	}
}
