package main

import (
	"fmt"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// printCommands prints to stderr the command line that applies a subcommand to each event. The lines are not wrapped,
// so that they can be pasted.
func (a *application) printCommands(command *cobra.Command, subcommand string, events []triage.Record) {
	stderr := command.ErrOrStderr()
	for _, event := range events {
		comment := "  # This event " + sanitize.Line(outcomeWithReason(event))
		fmt.Fprintf(stderr, "\n%s\n  %s\n", truncate(comment, terminalWidth(stderr)), a.commandLine(subcommand, event.Key))
	}
	fmt.Fprintln(stderr)
	printDSNReminder(command)
}

// suggestion is a command that the user may want to run next.
type suggestion struct {
	purpose string
	line    string
}

// printSuggestions prints command lines to stderr, in the layout of printCommands.
func printSuggestions(command *cobra.Command, suggestions []suggestion) {
	if len(suggestions) == 0 {
		return
	}
	printNotes(command) // This flushes the results.
	stderr := command.ErrOrStderr()
	const prefix = "  # "
	for _, s := range suggestions {
		comment := wrapText(s.purpose, terminalWidth(stderr)-len(prefix))
		fmt.Fprintf(stderr, "\n%s%s\n  %s\n", prefix, strings.ReplaceAll(comment, "\n", "\n"+prefix), s.line)
	}
	fmt.Fprintln(stderr)
	printDSNReminder(command)
}

// printDSNReminder follows suggested commands, which omit the DSN because it may contain a password.
func printDSNReminder(command *cobra.Command) {
	if command.Flags().Changed("dsn") {
		printNotes(command, "Add the same --dsn to the command that you run.")
	}
}

// commandLine returns the shell command that applies a subcommand to a key in the current table.
func (a *application) commandLine(subcommand string, key store.Key) string {
	words := a.commandWords(subcommand)
	if strings.HasPrefix(key.Source, "-") || strings.HasPrefix(key.EventID, "-") {
		words = append(words, "--")
	}
	words = append(words, sanitize.ShellWord(key.Source), sanitize.ShellWord(key.EventID))
	return strings.Join(words, " ")
}

// orderingKeyLine is commandLine for the messages of an ordering key. The source may be empty.
func (a *application) orderingKeyLine(subcommand string, sequence store.Sequence) string {
	words := a.commandWords(subcommand)
	if sequence.Source != "" {
		words = append(words, "--source", sanitize.ShellWord(sequence.Source))
	}
	words = append(words, "--ordering-key", sanitize.ShellWord(sequence.OrderingKey))
	return strings.Join(words, " ")
}

func (a *application) commandWords(subcommand string) []string {
	words := []string{"idempotency", subcommand}
	_, hasTableEnv := os.LookupEnv(tableEnv)
	if a.config.Table != store.DefaultTable || hasTableEnv {
		words = append(words, "--table", sanitize.ShellWord(a.config.Table))
	}
	return words
}
