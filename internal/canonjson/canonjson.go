// Package canonjson converts JSON to a canonical form for digests, and to ASCII for storage. It imports only the
// standard library.
//
// [Canonical] rejects input that encoding/json would silently change: invalid UTF-8 and lone surrogates, which become
// U+FFFD, and duplicate names, of which only the last is kept.
package canonjson

import (
	"encoding/json"
	"errors"
	"strconv"
	"strings"
	"unicode/utf16"
	"unicode/utf8"
)

// MaxDepth is the maximum nesting depth of arrays and objects. Real payloads need a few dozen levels. Stored digests
// depend on this limit, so it must not change.
const MaxDepth = 512

// token is a member name or a value.
type token struct {
	// text is the source text. For an array or object, it is the opening bracket.
	text string

	// next is the index of the first token after this one and its contents.
	next int
}

// tokenize returns the tokens of a single JSON value, in order. Errors from this package never include the input,
// because payloads must not appear in logs.
func tokenize(body []byte) ([]token, error) {
	if !utf8.Valid(body) || !json.Valid(body) {
		return nil, errors.New("canonjson: not a single valid JSON value in UTF-8")
	}
	text := string(body) // The code below relies on the syntax being valid.

	// A typical document has one name and one value per comma.
	tokens := make([]token, 0, 2*strings.Count(text, ",")+8)
	var open []int // These are the indexes of the enclosing arrays and objects.
	var end int
	for start := 0; start < len(text); start = end {
		end = start + 1
		switch text[start] {
		case ' ', '\t', '\r', '\n', ',', ':':
			continue
		case ']', '}':
			tokens[open[len(open)-1]].next = len(tokens)
			open = open[:len(open)-1]
			continue
		case '[', '{':
			if len(open) == MaxDepth {
				return nil, errors.New("canonjson: nested too deeply")
			}
			open = append(open, len(tokens))
		case '"':
			for ; text[end] != '"'; end++ {
				if text[end] == '\\' {
					end++
				}
			}
			end++
		default: // A number, true, false or null.
			for end < len(text) && text[end] > ' ' && text[end] != ',' && text[end] != ']' && text[end] != '}' {
				end++
			}
		}
		tokens = append(tokens, token{text: text[start:end], next: len(tokens) + 1})
	}
	return tokens, nil
}

// unquote decodes a JSON string literal.
func unquote(quoted string) (string, error) {
	text := quoted[1 : len(quoted)-1]
	if !strings.Contains(text, `\`) {
		return text, nil
	}
	var decoded strings.Builder
	decoded.Grow(len(text))
	for {
		literal, _, escaped := strings.Cut(text, `\`)
		decoded.WriteString(literal)
		if !escaped {
			return decoded.String(), nil
		}
		text = text[len(literal):]
		char := rune(text[1])
		size := 2 // The escapes \", \\ and \/ stand for their second character.
		switch char {
		case 'b', 'f', 'n', 'r', 't':
			char = rune("\b\f\n\r\t"[strings.IndexRune("bfnrt", char)])
		case 'u':
			char = codeUnit(text)
			size = 6
			if utf16.IsSurrogate(char) {
				char = utf16.DecodeRune(char, codeUnit(text[6:]))
				size = 12
				if char == utf8.RuneError {
					return "", errors.New("canonjson: unpaired surrogate")
				}
			}
		}
		decoded.WriteRune(char)
		text = text[size:]
	}
}

// codeUnit returns the UTF-16 code unit of the \u escape at the start of text, or 0 if there is none.
func codeUnit(text string) rune {
	if !strings.HasPrefix(text, `\u`) {
		return 0
	}
	value, _ := strconv.ParseUint(text[2:6], 16, 16) // json.Valid has checked the four digits.
	return rune(value)
}
