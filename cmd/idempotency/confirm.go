package main

import (
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/term"
)

// confirm asks a yes/no question before a destructive change, and returns an error unless the user agrees. Without a
// terminal it always fails: scripts must pass --yes.
func confirm(command *cobra.Command, question string) error {
	in := command.InOrStdin()
	if file, ok := in.(*os.File); ok && !term.IsTerminal(int(file.Fd())) {
		consequence := strings.TrimSuffix(question, " Continue?")
		return fmt.Errorf("confirmation required, so nothing was changed. %s To confirm, rerun with --yes", consequence)
	}
	stderr := command.ErrOrStderr()
	fmt.Fprint(stderr, wrapText(question+" [y/N]", terminalWidth(stderr)), " ")
	reply := make(chan string, 1)
	go func() { // Without input, this goroutine runs until the process exits.
		var word string
		_, _ = fmt.Fscanln(in, &word)
		reply <- strings.ToLower(word)
	}()
	select {
	case word := <-reply:
		if word == "y" || word == "yes" {
			return nil
		}
		return errors.New("canceled: nothing was changed")
	case <-command.Context().Done():
		return command.Context().Err()
	}
}
