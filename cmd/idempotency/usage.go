package main

import (
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/gorm-idempotency/idempotency/internal/tooling/dsn"
)

// helpWidth is the maximum number of columns in a line of help.
const helpWidth = 80

// fitHelp wraps the flag descriptions of root and its subcommands at helpWidth, and shortens cobra's footer to fit.
func fitHelp(root *cobra.Command) {
	replacer := strings.NewReplacer(
		".FlagUsages ", fmt.Sprintf(".FlagUsagesWrapped %d ", helpWidth),
		"for more information about a command.", "for help on a command.",
	)
	root.SetUsageTemplate(replacer.Replace(root.UsageTemplate()))
}

// flagPrefix matches the part of an argument such as "--dsn=value" that precedes the value.
var flagPrefix = regexp.MustCompile(`^-+[\w-]+=`)

// redactArguments removes arguments that contain a password from a usage error. Cobra quotes the argument that it
// rejects, which is the DSN after a mistake such as "migrate up DSN" or "-dsn=DSN".
func redactArguments(err error, args []string) error {
	message := err.Error()
	for _, arg := range args {
		value := flagPrefix.ReplaceAllString(arg, "")
		if dsn.HasPassword(value) {
			message = strings.NewReplacer(strconv.Quote(value), "[redacted]", value, "[redacted]").Replace(message)
		}
	}
	if message == err.Error() {
		return err
	}
	return errors.New(message + "; to pass a DSN, use --dsn")
}
