package main

import (
	"fmt"

	"github.com/spf13/cobra"
)

// printNotes prints each non-empty note to stderr, after the results that the command has printed so far.
func printNotes(command *cobra.Command, notes ...string) {
	if buffered, ok := command.OutOrStdout().(interface{ Flush() error }); ok {
		_ = buffered.Flush() // The writer retains the error, and run reports it.
	}
	stderr := command.ErrOrStderr()
	for _, note := range notes {
		if note != "" {
			fmt.Fprintln(stderr, wrapText(note, terminalWidth(stderr)))
		}
	}
}
