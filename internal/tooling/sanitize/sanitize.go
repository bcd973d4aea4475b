// Package sanitize makes texts of others harmless to look at.
package sanitize

import (
	"strings"
	"unicode"
)

// Text keeps a screen from obeying what somebody else wrote: to move the cursor, or to turn the text around. Tabs stay,
// and the joiners and marks that Persian, Hebrew and emoji are written with.
func Text(text string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsGraphic(r) || strings.ContainsRune("\n\t\u200c\u200d\u200e\u200f", r) {
			return r
		}
		return unicode.ReplacementChar
	}, strings.ReplaceAll(text, "\r\n", "\n"))
}

// Line is a text on one line.
func Line(text string) string { return strings.Join(strings.Fields(Text(text)), " ") }
