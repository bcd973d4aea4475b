// Package canonjson converts JSON to a canonical form for digests, and to ASCII for storage. It imports only the
// standard library.
//
// [Canonical] rejects input that encoding/json would silently change: invalid UTF-8 and lone surrogates, which become
// U+FFFD, and duplicate names, of which only the last is kept.
package canonjson

import (
	"bytes"
	"encoding/json/jsontext"
	"errors"
)

// MaxDepth is the maximum nesting depth of arrays and objects. Real payloads need a few dozen levels. Stored digests
// depend on this limit, so it must not change.
const MaxDepth = 512

// token is a member name or a value. It holds no pointers, so the garbage collector need not scan a document's tokens.
type token struct {
	// start and end are the offsets of the source text. For an array or object, that is the opening bracket.
	start, end int

	// next is the index of the first token after this one and its contents.
	next int
}

// tokenize returns the tokens of a single JSON value, in order. Errors from this package never include the input,
// because payloads must not appear in logs.
func tokenize(body []byte) ([]token, error) {
	// IsValid also rejects invalid UTF-8 and lone surrogates. Duplicate names are cheaper to find once they are sorted.
	if !jsontext.Value(body).IsValid(jsontext.AllowDuplicateNames(true)) {
		return nil, errors.New("canonjson: not a single valid JSON value in UTF-8")
	}

	// The code below relies on the syntax being valid.
	// A typical document has one name and one value per comma.
	tokens := make([]token, 0, 2*bytes.Count(body, []byte(","))+8)
	var open []int // These are the indexes of the enclosing arrays and objects.
	var end int
	for start := 0; start < len(body); start = end {
		end = start + 1
		switch body[start] {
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
			for ; body[end] != '"'; end++ {
				if body[end] == '\\' {
					end++
				}
			}
			end++
		default: // A number, true, false or null.
			for end < len(body) && body[end] > ' ' && body[end] != ',' && body[end] != ']' && body[end] != '}' {
				end++
			}
		}
		tokens = append(tokens, token{start: start, end: end, next: len(tokens) + 1})
	}
	return tokens, nil
}

// unquote decodes a string literal that tokenize has validated. The result may be a part of quoted.
func unquote(quoted []byte) []byte {
	if !hasEscape(quoted) {
		return quoted[1 : len(quoted)-1]
	}
	decoded, _ := jsontext.AppendUnquote(nil, quoted)
	return decoded
}

func hasEscape(text []byte) bool { return bytes.IndexByte(text, '\\') >= 0 }
