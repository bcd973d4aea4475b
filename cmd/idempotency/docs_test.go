package main

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"testing"
)

var (
	shellBlock = regexp.MustCompile("(?ms)^ *```(?:sh|text)\n(.*?)^ *```$")

	// cliLine matches a line that starts the CLI, with its continuation lines.
	cliLine = regexp.MustCompile(`(?m)^ *\(?(?:go tool |go run \./cmd/)?(idempotency [a-z-](?:.*\\\n)*.*)`)
)

// Every invocation of the CLI in a code block of the manual has valid flags and arguments.
func TestDocumentedCommandsParse(t *testing.T) {
	t.Parallel()
	pages, err := filepath.Glob("../../docs/*.md")
	if err != nil {
		t.Fatal(err)
	}
	checked := 0
	for _, page := range append(pages, "../../README.md") {
		for _, args := range documentedInvocations(t, page) {
			if slices.Contains(args, "--help") { // cobra adds this flag only when it runs a command.
				continue
			}
			checked++
			if _, err := parseCommandLine(args); err != nil {
				t.Errorf("%s: %q: %v", filepath.Base(page), args, err)
			}
		}
	}
	if checked == 0 {
		t.Error("the manual has no commands")
	}
}

// documentedInvocations returns the arguments of each invocation of the CLI in a page's code blocks.
func documentedInvocations(t *testing.T, page string) [][]string {
	t.Helper()
	text, err := os.ReadFile(page)
	if err != nil {
		t.Fatal(err)
	}
	var invocations [][]string
	for _, block := range shellBlock.FindAllStringSubmatch(string(text), -1) {
		for _, line := range cliLine.FindAllStringSubmatch(block[1], -1) {
			invocations = append(invocations, exampleInvocations(line[1])...)
		}
	}
	return invocations
}
