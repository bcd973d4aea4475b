// Package sanitize makes untrusted text safe to display, and cleans up pasted input. It imports only the standard library.
package sanitize

import (
	"strings"
	"unicode"
)

// Text replaces characters that could move a terminal's cursor or reverse the text direction. It keeps newlines, tabs,
// and the joiners and direction marks that Persian, Hebrew and emoji need.
func Text(text string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsGraphic(r) || strings.ContainsRune("\n\t\u200c\u200d\u200e\u200f", r) {
			return r
		}
		return unicode.ReplacementChar
	}, strings.ReplaceAll(text, "\r\n", "\n"))
}

// Line is like [Text], but also collapses white space so that the result is a single line.
func Line(text string) string { return strings.Join(strings.Fields(Text(text)), " ") }

// Trim removes the white space and invisible characters that often surround pasted text.
func Trim(text string) string {
	const (
		byteOrderMark  = '\ufeff'
		zeroWidthSpace = '\u200b'
	)
	return strings.TrimFunc(text, func(r rune) bool { return unicode.IsSpace(r) || r == byteOrderMark || r == zeroWidthSpace })
}

// Excerpt is [Line] for at most limit characters. It removes the middle, because a wrapped error ends with its cause.
func Excerpt(text string, limit int) string {
	line := []rune(Line(text))
	if len(line) <= limit {
		return string(line)
	}
	half := (limit - 1) / 2
	return string(line[:half]) + "…" + string(line[len(line)-half:])
}
