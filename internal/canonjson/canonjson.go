// Package canonjson reads JSON, and refuses what encoding/json changes silently: invalid UTF-8 and lone surrogates,
// which become U+FFFD, and repeated names, of which only the last one remains.
package canonjson

import (
	"encoding/json"
	"errors"
	"strconv"
	"strings"
	"unicode/utf16"
	"unicode/utf8"
)

// maxDepth is how many arrays and objects may stand inside one another. Real payloads need a few dozen levels.
// Databases hold digests by this bound, so it must stay as it is.
const maxDepth = 512

// token is a name or a value.
type token struct {
	text string // as written; of an array or object the bracket that opens it
	next int    // the token after it and all that it holds
}

// tokensOf lists the tokens of a text that is one JSON value, in their order. No error of this package contains the
// text, because a payload does not belong in a log.
func tokensOf(body []byte) ([]token, error) {
	if !utf8.Valid(body) || !json.Valid(body) {
		return nil, errors.New("jsontext: not one JSON value in UTF-8")
	}
	text := string(body) // whose grammar is known to hold from here on

	// Mostly there are a name and a value for each comma.
	tokens := make([]token, 0, 2*strings.Count(text, ",")+8)
	var open []int // the arrays and objects around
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
			if len(open) == maxDepth {
				return nil, errors.New("jsontext: nested too deeply")
			}
			open = append(open, len(tokens))
		case '"':
			for ; text[end] != '"'; end++ {
				if text[end] == '\\' {
					end++
				}
			}
			end++
		default: // a number, true, false or null
			for end < len(text) && text[end] > ' ' && text[end] != ',' && text[end] != ']' && text[end] != '}' {
				end++
			}
		}
		tokens = append(tokens, token{text[start:end], len(tokens) + 1})
	}
	return tokens, nil
}

// unquote returns what a string says.
func unquote(quoted string) (string, error) {
	text := quoted[1 : len(quoted)-1]
	if !strings.Contains(text, `\`) {
		return text, nil
	}
	var said strings.Builder
	said.Grow(len(text))
	for {
		plain, _, escaped := strings.Cut(text, `\`)
		said.WriteString(plain)
		if !escaped {
			return said.String(), nil
		}
		text = text[len(plain):]
		char, size := rune(text[1]), 2 // ", \ and / stand for themselves
		switch char {
		case 'b', 'f', 'n', 'r', 't':
			char = rune("\b\f\n\r\t"[strings.IndexRune("bfnrt", char)])
		case 'u':
			char, size = unit(text), 6
			if utf16.IsSurrogate(char) {
				char, size = utf16.DecodeRune(char, unit(text[6:])), 12
				if char == utf8.RuneError {
					return "", errors.New("jsontext: half of a surrogate pair")
				}
			}
		}
		said.WriteRune(char)
		text = text[size:]
	}
}

// unit is the UTF-16 code unit that a text begins with, or 0.
func unit(text string) rune {
	if !strings.HasPrefix(text, `\u`) {
		return 0
	}
	value, _ := strconv.ParseUint(text[2:6], 16, 16) // json.Valid has seen four digits
	return rune(value)
}
