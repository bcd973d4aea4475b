package install

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

var (
	getCommand = regexp.MustCompile(`(?m)^go get ([^#\n]+)`)
	goBlock    = regexp.MustCompile("(?ms)^```go\n(.*?)^```$(.*)")
	textBlock  = regexp.MustCompile("(?ms)^```text\n(.*?)^```$")
)

// readme holds the instructions in a module's README.
type readme struct {
	getArguments []string

	// program is the first Go block.
	program string

	// output is the first text block after the program, or "".
	output string
}

func parseReadme(t *testing.T, dir string) readme {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(dir, "README.md"))
	requireNoError(t, err)
	get := getCommand.FindStringSubmatch(string(text))
	program := goBlock.FindStringSubmatch(string(text))
	if get == nil || program == nil {
		t.Fatal("README.md needs a line that starts with go get, and a Go block")
	}
	doc := readme{getArguments: strings.Fields(get[1]), program: program[1]}
	if output := textBlock.FindStringSubmatch(program[2]); output != nil {
		doc.output = strings.TrimSpace(output[1])
	}
	return doc
}
