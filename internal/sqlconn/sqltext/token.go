package sqltext

import "strings"

// tokenKind classifies tokens only as finely as this package needs.
type tokenKind int

const (
	tokenEOF         tokenKind = iota // the end of the text
	tokenSemicolon                    // the separator between statements
	tokenWord                         // a keyword or an unquoted identifier
	tokenQuotedIdent                  // an identifier in double quotes or backticks
	tokenOther                        // a literal, a number, or any other single byte
)

// token is a piece of SQL text, as written.
type token struct {
	kind tokenKind
	text string
}

// is reports whether the token is one of keywords, which must be in upper case.
func (t token) is(keywords ...string) bool {
	for _, keyword := range keywords {
		if len(t.text) == len(keyword) && equalFoldASCII(t.text, keyword) {
			return true
		}
	}
	return false
}

// equalFoldASCII compares two strings of equal length as the server does, folding only ASCII letters. strings.EqualFold
// would match U+017F with S.
func equalFoldASCII(text, upper string) bool {
	for i := range len(text) {
		c := text[i]
		if 'a' <= c && c <= 'z' {
			c -= 'a' - 'A'
		}
		if c != upper[i] {
			return false
		}
	}
	return true
}

// endsStatement reports whether the token ends its statement.
func (t token) endsStatement() bool { return t.kind == tokenEOF || t.kind == tokenSemicolon }

// unquoted returns the token's text without identifier quotes.
func (t token) unquoted() string {
	if t.kind != tokenQuotedIdent {
		return t.text
	}
	quote := t.text[:1]
	name := strings.TrimSuffix(t.text[1:], quote)
	return strings.ReplaceAll(name, quote+quote, quote)
}

// folded returns the identifier as the server interprets it: in lower case, unless it is quoted.
func (t token) folded() string {
	if t.kind == tokenWord {
		return strings.ToLower(t.text)
	}
	return t.unquoted()
}
