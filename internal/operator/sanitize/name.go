package sanitize

import (
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"
)

// Name formats an event ID, a source or an ordering key, so that it differs visibly from any that has other white space or
// invisible characters. It returns an ordinary name unchanged, and any other as a Go string literal.
func Name(name string) string {
	if isPlain(name) && !strings.HasPrefix(name, `"`) {
		return name
	}
	var quoted strings.Builder
	for character := range strings.SplitSeq(strconv.Quote(name), "") {
		if hasInvisible(character) { // Quote leaves some of those unescaped.
			character = strings.Trim(strconv.QuoteToASCII(character), `"`)
		}
		quoted.WriteString(character)
	}
	return strings.ReplaceAll(quoted.String(), "  ", ` \x20`) // HTML collapses consecutive spaces.
}

// ParseName is the inverse of [Name], for the names that a database can store. It returns any other text unchanged.
func ParseName(text string) string {
	name, err := strconv.Unquote(text)
	isStorable := utf8.ValidString(name) && !strings.Contains(name, "\x00")
	if err == nil && isStorable && Name(name) == text {
		return name
	}
	return text
}

// ShellName is [Name] for a terminal. It quotes with [ShellWord], so that the result can be pasted into a command.
func ShellName(name string) string {
	looksQuoted := strings.HasPrefix(name, "'") || strings.HasPrefix(name, "$'")
	if isPlain(name) && !looksQuoted {
		return name
	}
	return ShellWord(name)
}

// isPlain reports whether text consists of visible words, with one space between them.
func isPlain(text string) bool { return !hasInvisible(text) && Line(text) == text }

// hasInvisible reports whether text has a character other than the ASCII space that is blank, has no width, or is invalid.
func hasInvisible(text string) bool {
	const blankBraille = '\u2800'
	return strings.ContainsFunc(text, func(r rune) bool {
		isIgnorable := unicode.In(r, unicode.Other_Default_Ignorable_Code_Point, unicode.Variation_Selector)
		return !unicode.IsPrint(r) || isIgnorable || r == blankBraille || r == utf8.RuneError
	})
}
