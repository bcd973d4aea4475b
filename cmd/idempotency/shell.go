package main

import (
	"fmt"
	"regexp"
	"strings"

	"github.com/spf13/cobra"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/tooling/sanitize"
)

// printCommands prints to stderr the command line that applies a subcommand to each event. The lines are not wrapped,
// so that they can be pasted.
func (a *application) printCommands(command *cobra.Command, subcommand string, events []eventRecord) {
	stderr := command.ErrOrStderr()
	for _, event := range events {
		comment := "  # This event " + sanitize.Line(event.state())
		fmt.Fprintf(stderr, "\n%s\n  %s\n", truncate(comment, terminalWidth(stderr)), a.commandLine(subcommand, event.key))
	}
	fmt.Fprintln(stderr)
	if command.Flags().Changed("dsn") { // The DSN may contain a password.
		printNotes(command, "Add the same --dsn to the command that you run.")
	}
}

// commandLine returns the shell command that applies a subcommand to a key in the current table.
func (a *application) commandLine(subcommand string, key store.Key) string {
	words := []string{"idempotency", subcommand}
	if a.config.Table != store.DefaultTable {
		words = append(words, "--table", quoteShellWord(a.config.Table))
	}
	if strings.HasPrefix(key.Source, "-") || strings.HasPrefix(key.EventID, "-") {
		words = append(words, "--")
	}
	words = append(words, quoteShellWord(key.Source), quoteShellWord(key.EventID))
	return strings.Join(words, " ")
}

var plainShellWord = regexp.MustCompile(`^[\w./:@+-]+$`)

// quoteShellWord quotes text for a POSIX shell. Providers control event IDs, so characters that are unsafe to display
// are written as escape sequences.
func quoteShellWord(text string) string {
	if plainShellWord.MatchString(text) {
		return text
	}
	if sanitize.Text(text) == text {
		return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'"
	}
	var escaped strings.Builder
	for _, b := range []byte(text) {
		if b < ' ' || b > '~' || b == '\'' || b == '\\' {
			fmt.Fprintf(&escaped, `\%03o`, b)
		} else {
			escaped.WriteByte(b)
		}
	}
	return "$'" + escaped.String() + "'"
}
