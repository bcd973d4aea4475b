package main

import (
	"bytes"
	"flag"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
)

var update = flag.Bool("update", false, "regenerate docs/reference/cli.md from the help")

const (
	referencePage    = "../../docs/reference/cli.md"
	referenceCommand = "go test ./cmd/idempotency -run TestReferenceMatchesHelp -update"
)

// This test is not parallel, because other tests read the page that -update writes.
func TestReferenceMatchesHelp(t *testing.T) {
	want := generateReference(t)
	if *update {
		if err := os.WriteFile(referencePage, []byte(want), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	got, err := os.ReadFile(referencePage)
	if err != nil {
		t.Fatal(err)
	}
	if strings.ReplaceAll(string(got), "\r\n", "\n") != want { // Git may convert line endings.
		t.Errorf("docs/reference/cli.md differs from the help. To regenerate it, run:\n%s", referenceCommand)
	}
}

var (
	// sharedFlag matches the flags that the page describes once. The --dsn of demo differs, and does not match.
	sharedFlag = regexp.MustCompile(`(?m)^ +(-h, --help.*|--dsn DSN [^(]*\(default\s+\$DATABASE_URL\)|--table NAME [^)]*\))\n`)

	emptyFlagSection = regexp.MustCompile(`\nFlags:\n(\n|$)`)
)

func generateReference(t *testing.T) string {
	t.Helper()
	var contents, sections strings.Builder
	add := func(title, summary, help string) {
		fmt.Fprintf(&contents, "- [%s](#%s): %s\n", strings.TrimPrefix(title, "idempotency "), strings.ReplaceAll(title, " ", "-"), summary)
		fmt.Fprintf(&sections, "\n## %s\n\n```text\n%s\n```\n", title, strings.TrimSpace(help))
	}
	root := newSilentRoot()
	root.InitDefaultCompletionCmd()
	for _, command := range visibleCommands(root) {
		if command.HasParent() && command.Parent().Name() == "completion" {
			continue // These are cobra's installation instructions for each shell.
		}
		path := command.CommandPath()
		help := sharedFlag.ReplaceAllString(outputOf(t, path+" --help"), "")
		add(path, command.Short, emptyFlagSection.ReplaceAllString(help, "$1"))
	}
	for _, topic := range helpTopics() {
		line := "idempotency help " + topic.Name()
		add(line, topic.Short, outputOf(t, line))
	}
	return "# CLI\n\nThis is the output of `--help`, without the shared flags `--dsn`, `--table` and `--help`.\n\n" +
		contents.String() + sections.String()
}

// visibleCommands returns a command and its descendants, except hidden commands and help topics.
func visibleCommands(command *cobra.Command) []*cobra.Command {
	commands := []*cobra.Command{command}
	for _, subcommand := range command.Commands() {
		if subcommand.IsAvailableCommand() {
			commands = append(commands, visibleCommands(subcommand)...)
		}
	}
	return commands
}

// outputOf runs a command line that must succeed.
func outputOf(t *testing.T, line string) string {
	t.Helper()
	var out bytes.Buffer
	if status := run(t.Context(), strings.Fields(line)[1:], &out, &out); status != 0 {
		t.Fatalf("%s: got status %d, want 0\n%s", line, status, &out)
	}
	return out.String()
}

func TestHelpFitsTheTerminal(t *testing.T) {
	t.Parallel()
	checkWidth := func(t *testing.T, help string) {
		t.Helper()
		for line := range strings.SplitSeq(help, "\n") {
			if width := displayWidth(line); width > helpWidth {
				t.Errorf("got %d columns, want at most %d: %s", width, helpWidth, line)
			}
		}
	}
	for _, topic := range helpTopics() {
		checkWidth(t, topic.Long)
	}
	forEachCommand(t, func(t *testing.T, path, _ string) {
		const maxLinesBeforeExamples = 12
		help := outputOf(t, path+" --help")
		if line := slices.Index(strings.Split(help, "\n"), "Examples:"); line < 0 || line > maxLinesBeforeExamples {
			t.Errorf("want examples after at most %d lines\n%s", maxLinesBeforeExamples, help)
		}
		checkWidth(t, help)
	})
}
