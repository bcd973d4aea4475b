package main

import (
	"bufio"
	"bytes"
	"io"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
)

func newSilentRoot() *cobra.Command { return newRoot(io.Discard, bufio.NewWriter(io.Discard)) }

// forEachCommand runs a subtest for a command and each of its descendants.
func forEachCommand(t *testing.T, command *cobra.Command, test func(t *testing.T, path, example string)) {
	t.Helper()
	path := command.CommandPath()
	t.Run(path, func(t *testing.T) {
		t.Parallel()
		test(t, path, command.Example)
	})
	for _, subcommand := range command.Commands() {
		forEachCommand(t, subcommand, test)
	}
}

func TestHelpFitsTheTerminal(t *testing.T) {
	t.Parallel()
	forEachCommand(t, newSilentRoot(), func(t *testing.T, path, _ string) {
		var out bytes.Buffer
		status := run(t.Context(), append(strings.Fields(path)[1:], "--help"), &out, &out)
		if status != 0 || !strings.Contains(out.String(), "\nExamples:\n") {
			t.Errorf("got status %d, want 0 and help with examples\n%s", status, &out)
		}
		for line := range strings.SplitSeq(out.String(), "\n") {
			if width := displayWidth(line); width > helpWidth {
				t.Errorf("got %d columns, want at most %d: %s", width, helpWidth, line)
			}
		}
	})
}

func TestExamplesParse(t *testing.T) {
	t.Parallel()
	forEachCommand(t, newSilentRoot(), func(t *testing.T, path, example string) {
		showsCommand := false
		for _, args := range exampleInvocations(example) {
			command, err := parseCommandLine(args)
			if err != nil {
				t.Errorf("%q: %v", args, err)
				continue
			}
			showsCommand = showsCommand || strings.HasPrefix(command.CommandPath(), path)
		}
		if !showsCommand {
			t.Errorf("no example runs this command:\n%s", example)
		}
	})
}

var (
	shellWord  = regexp.MustCompile(`(?:'[^']*'|"[^"]*"|[^\s'"])+`)
	shellQuote = regexp.MustCompile(`'([^']*)'|"([^"]*)"`)
)

// exampleInvocations returns the arguments of each invocation of the CLI in a shell script.
func exampleInvocations(script string) [][]string {
	endsCommand := func(word string) bool { return strings.ContainsAny(word[:1], "|<>&") }
	var invocations [][]string
	for line := range strings.Lines(strings.ReplaceAll(script, "\\\n", " ")) {
		line, _, _ = strings.Cut(line, " # ")
		words := shellWord.FindAllString(line, -1)
		program := slices.Index(words, "idempotency")
		if program < 0 {
			continue
		}
		var args []string
		for _, word := range words[program+1:] {
			if endsCommand(word) {
				break
			}
			args = append(args, shellQuote.ReplaceAllString(word, "$1$2"))
		}
		invocations = append(invocations, args)
	}
	return invocations
}

// parseCommandLine validates the flags and arguments of a command line, without running it.
func parseCommandLine(args []string) (*cobra.Command, error) {
	command, rest, err := newSilentRoot().Find(args)
	if err != nil {
		return nil, err
	}
	if err := command.ParseFlags(rest); err != nil {
		return nil, err
	}
	if err := command.ValidateArgs(command.Flags().Args()); err != nil {
		return nil, err
	}
	if err := command.ValidateRequiredFlags(); err != nil {
		return nil, err
	}
	return command, command.ValidateFlagGroups()
}
