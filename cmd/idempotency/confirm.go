package main

import (
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/term"
)

// confirm asks for confirmation before something is deleted, and returns an error unless the user agrees. Without a
// terminal it always fails: scripts must pass --yes.
func confirm(command *cobra.Command, question string) error {
	in := command.InOrStdin()
	if file, ok := in.(*os.File); ok && !term.IsTerminal(int(file.Fd())) {
		return fmt.Errorf("nothing was deleted. %s Then repeat this with --yes", question)
	}
	fmt.Fprintf(command.ErrOrStderr(), "%s [y/N] ", question)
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
		return errors.New("nothing was deleted")
	case <-command.Context().Done():
		return command.Context().Err()
	}
}
