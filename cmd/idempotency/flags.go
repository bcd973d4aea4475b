package main

import (
	"errors"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
)

// requireExactInput makes a command and its subcommands reject what a script passes if one of its variables is not set, and the
// second of two values. Any guess, such as a default or the last value, could change something that the operator did not name.
func requireExactInput(command *cobra.Command) {
	// Cobra would add these two later, and its help would then list them unlike the other switches.
	command.InitDefaultHelpFlag()
	command.InitDefaultVersionFlag()
	command.LocalFlags().VisitAll(func(flag *pflag.Flag) {
		flag.Value = &exactValue{Value: flag.Value, flag: flag, command: command}
	})
	if command.Args != nil {
		command.Args = cobra.MatchAll(command.Args, rejectEmptyArguments)
	}
	for _, subcommand := range command.Commands() {
		requireExactInput(subcommand)
	}
}

func rejectEmptyArguments(_ *cobra.Command, args []string) error {
	if slices.ContainsFunc(args, isBlank) {
		return errors.New("an argument is empty")
	}
	return nil
}

func isBlank(text string) bool { return sanitize.Trim(text) == "" }

// repeatableAnnotation is on the flags whose values all apply.
const repeatableAnnotation = "repeatable"

func markRepeatable(command *cobra.Command, name string) {
	_ = command.Flags().SetAnnotation(name, repeatableAnnotation, nil) // The flag exists.
}

// exactValue checks the text of a flag before the flag parses it.
type exactValue struct {
	pflag.Value

	flag     *pflag.Flag
	command  *cobra.Command
	previous string
}

func (v *exactValue) Set(text string) error {
	_, isRepeatable := v.flag.Annotations[repeatableAnnotation]
	contradictsPrevious := v.previous != "" && v.previous != text && !isRepeatable
	switch {
	case isBlank(text):
		return &valueError{flag: v.flag.Name, problem: "the value is empty"}
	case text == "--" || isFlagOf(v.command, text): // In "--error $UNSET --dry-run", the second flag has become the value of the first.
		return &valueError{flag: v.flag.Name, problem: "the value is missing"}
	case contradictsPrevious:
		return &valueError{flag: v.flag.Name, problem: "the flag accepts only one value"}
	}
	v.previous = text
	return v.Value.Set(text)
}

// isFlagOf includes the flags of subcommands, which can follow a flag that they inherit.
func isFlagOf(command *cobra.Command, word string) bool {
	if slices.ContainsFunc(command.Commands(), func(subcommand *cobra.Command) bool { return isFlagOf(subcommand, word) }) {
		return true
	}
	if name, isLong := strings.CutPrefix(word, "--"); isLong {
		name, _, _ = strings.Cut(name, "=")
		return command.Flags().Lookup(name) != nil
	}
	return len(word) == len("-y") && word[0] == '-' && command.Flags().ShorthandLookup(word[1:]) != nil
}

// valueError rejects the value of a flag without quoting it, because it may be a DSN or a secret.
type valueError struct {
	flag    string
	problem string
}

func (e *valueError) Error() string { return "--" + e.flag + ": " + e.problem }

// explainFlagError removes the value that pflag adds to a valueError.
func explainFlagError(_ *cobra.Command, err error) error {
	if rejected, ok := errors.AsType[*valueError](err); ok {
		return rejected
	}
	return err
}
