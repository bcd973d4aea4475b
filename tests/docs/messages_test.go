//go:build lint

package docs

import (
	"go/ast"
	"go/token"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// Readers search the troubleshooting page for the text that they see, so each heading must be part of a real message.
func TestTroubleshootingQuotesRealMessages(t *testing.T) {
	t.Parallel()
	_, section, _ := strings.Cut(documents(t)["docs/troubleshooting.md"], "\n## Error messages\n")
	section, _, _ = strings.Cut(section, "\n## ")
	titles := heading.FindAllStringSubmatch(section, -1)
	if len(titles) == 0 {
		t.Fatal("docs/troubleshooting.md has no error messages")
	}
	literals := stringLiterals(t)
	for _, title := range titles {
		isQuoted := func(literal string) bool { return strings.Contains(literal, title[1]) }
		if !slices.ContainsFunc(literals, isQuoted) {
			t.Errorf("no message contains %q", title[1])
		}
	}
}

// stringLiterals returns the values of the string literals in the root module's non-test files.
func stringLiterals(t *testing.T) []string {
	t.Helper()
	var values []string
	for _, files := range sourcePackages(t, token.NewFileSet()) {
		for _, file := range files {
			for node := range ast.Preorder(file) {
				literal, ok := node.(*ast.BasicLit)
				if !ok || literal.Kind != token.STRING {
					continue
				}
				value, err := strconv.Unquote(literal.Value)
				requireNoError(t, err)
				values = append(values, value)
			}
		}
	}
	return values
}
