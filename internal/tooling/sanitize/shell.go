package sanitize

import (
	"fmt"
	"regexp"
	"strings"
)

var plainShellWord = regexp.MustCompile(`^[\w./:@+-]+$`)

// ShellWord quotes text for a POSIX shell. Providers control event IDs, so characters that are unsafe to display are
// written as escape sequences.
func ShellWord(text string) string {
	if plainShellWord.MatchString(text) {
		return text
	}
	if Text(text) == text {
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
