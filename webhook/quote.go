package webhook

import (
	"strconv"
	"strings"
	"unicode"

	"golang.org/x/text/unicode/rangetable"
)

// unicode15 holds the characters that a stored ID or digest name can contain unescaped. Changing it changes the format.
var unicode15 = rangetable.Assigned("15.0.0")

// quoteStored is strconv.Quote for text that is stored. strconv.Quote stops escaping a character once Go's version of
// Unicode includes it, so upgrading Go would change an event's ID.
func quoteStored(text string) string {
	var quoted strings.Builder
	for _, r := range strconv.Quote(text) {
		if unicode.Is(unicode15, r) {
			quoted.WriteRune(r)
		} else {
			quoted.WriteString(strings.Trim(strconv.QuoteRuneToASCII(r), "'"))
		}
	}
	return quoted.String()
}

// quoteStoredList formats texts like the verb %q, but with quoteStored.
func quoteStoredList(texts []string) string {
	quoted := make([]string, len(texts))
	for i, text := range texts {
		quoted[i] = quoteStored(text)
	}
	return "[" + strings.Join(quoted, " ") + "]"
}
