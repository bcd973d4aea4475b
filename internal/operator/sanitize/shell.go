package sanitize

import (
	"fmt"
	"regexp"
	"strings"
)

var plainShellWord = regexp.MustCompile(`^[\w./:@+-]+$`)

// ShellWord quotes text for a POSIX shell. Providers control event IDs, so invisible characters are written
// as escape sequences.
func ShellWord(text string) string {
	if plainShellWord.MatchString(text) {
		return text
	}
	if !hasInvisible(text) {
		return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'"
	}
	var escaped strings.Builder
	for character := range strings.SplitSeq(text, "") {
		if !hasInvisible(character) && character != "'" && character != `\` {
			escaped.WriteString(character)
			continue
		}
		for _, b := range []byte(character) {
			fmt.Fprintf(&escaped, `\%03o`, b)
		}
	}
	return "$'" + escaped.String() + "'"
}
