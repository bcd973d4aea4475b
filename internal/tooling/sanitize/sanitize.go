// Package sanitize makes untrusted text safe to display, and cleans up pasted input. It imports only the standard library.
package sanitize

import (
	"bytes"
	"encoding/json"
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

// maxIndentDepth is how many levels of JSON are indented. Without a limit, the output would grow with the size of the
// input times its depth.
const maxIndentDepth = 10

// IndentJSON indents JSON by two spaces per level, but keeps each value that is nested more deeply than maxIndentDepth
// on one line. It returns text unchanged if it is not valid JSON.
func IndentJSON(text []byte) []byte {
	var compact bytes.Buffer
	if err := json.Compact(&compact, text); err != nil {
		return text
	}
	var out []byte
	depth := 0
	for rest := compact.Bytes(); len(rest) > 0; {
		token := rest[:tokenLen(rest)]
		rest = rest[len(token):]
		isIndented := depth <= maxIndentDepth
		switch string(token) {
		case "{", "[":
			depth++
			out = append(out, token...)
			if depth <= maxIndentDepth {
				out = appendLineBreak(out, depth)
			}
		case "}", "]":
			depth--
			if isIndented {
				out = appendLineBreak(out, depth)
			}
			out = append(out, token...)
		case ",":
			out = append(out, token...)
			if isIndented {
				out = appendLineBreak(out, depth)
			}
		case ":":
			out = append(out, token...)
			if isIndented {
				out = append(out, ' ')
			}
		default:
			out = append(out, token...)
		}
	}
	return out
}

// tokenLen returns the length of the string, empty object or empty array at the start of compact JSON. For anything
// else it returns 1.
func tokenLen(text []byte) int {
	if bytes.HasPrefix(text, []byte("{}")) || bytes.HasPrefix(text, []byte("[]")) {
		return 2
	}
	if text[0] != '"' {
		return 1
	}
	end := 1
	for text[end] != '"' {
		if text[end] == '\\' {
			end++
		}
		end++
	}
	return end + 1
}

func appendLineBreak(out []byte, depth int) []byte {
	out = append(out, '\n')
	for range depth {
		out = append(out, "  "...)
	}
	return out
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
