package sqltext

import (
	"iter"
	"strings"
)

// tokenKind is what a token is, as far as the predicates care.
type tokenKind int

const (
	tokenEOF         tokenKind = iota // of the text
	tokenSemicolon                    // between two statements
	tokenWord                         // a keyword or a name
	tokenQuotedIdent                  // a name in double quotes
	tokenOther                        // a literal, a number, or a byte of anything else
)

// token is a piece of SQL text, as written.
type token struct {
	kind tokenKind
	text string
}

// is reports whether the token is one of these keywords, which are given in capitals.
func (t token) is(keywords ...string) bool {
	for _, keyword := range keywords {
		if len(t.text) == len(keyword) && equalFoldASCII(t.text, keyword) {
			return true
		}
	}
	return false
}

// equalFoldASCII compares letters as the server does, in ASCII alone: strings.EqualFold takes U+017F for an S.
func equalFoldASCII(text, capitals string) bool {
	for i := range len(text) {
		c := text[i]
		if 'a' <= c && c <= 'z' {
			c -= 'a' - 'A'
		}
		if c != capitals[i] {
			return false
		}
	}
	return true
}

// endsStatement reports whether the token ends its statement.
func (t token) endsStatement() bool { return t.kind == tokenEOF || t.kind == tokenSemicolon }

// unquoted is the name that the token stands for.
func (t token) unquoted() string {
	if t.kind != tokenQuotedIdent {
		return t.text
	}
	quote := t.text[:1]
	name := strings.TrimSuffix(t.text[1:], quote)
	return strings.ReplaceAll(name, quote+quote, quote)
}

// folded is the name that the server takes the token for.
func (t token) folded() string {
	if t.kind == tokenWord {
		return strings.ToLower(t.text)
	}
	return t.unquoted()
}

// lexer cuts SQL text into tokens, by the rules of PostgreSQL's scan.l, in linear time.
type lexer struct {
	text      string
	mysql     bool // by the rules of MySQL instead: see mysql.go
	pos       int
	depth     int   // of parentheses
	last      token // the latest one read
	malformed bool  // something was left open, or closed that was not: the server refuses such a text as a whole

	tracksVersioned    bool // if false, the end of a versioned comment is read as tokens, which a rewrite must keep
	inVersionedComment bool // inside a comment whose text MySQL runs
	noBackslashEscapes bool // MySQL's NO_BACKSLASH_ESCAPES applies
}

// statements yields the first token of each statement, without leading parentheses. The loop's body may read on, up to
// the statement's end.
func (l *lexer) statements() iter.Seq[token] {
	return func(yield func(token) bool) {
		for l.next().kind != tokenEOF {
			if l.last.kind == tokenSemicolon || l.last.text == "(" {
				continue
			}
			if !yield(l.last) {
				return
			}
			for !l.last.endsStatement() {
				l.next()
			}
		}
	}
}

// next reads a token. Behind the end there are only more ends.
func (l *lexer) next() token {
	l.skipSpaceAndComments()
	start := l.pos
	kind := l.scan()
	l.last = token{kind, l.text[start:l.pos]}
	return l.last
}

// scan moves behind the token that starts here.
func (l *lexer) scan() tokenKind {
	c := l.peek(0)
	switch {
	case l.pos == len(l.text):
		l.malformed = l.malformed || l.depth > 0
		return tokenEOF
	case c == '\'':
		l.skipQuoted(c, l.mysql && !l.noBackslashEscapes)
		return tokenOther
	case c == '"' && l.mysql: // a literal, or a name with ANSI_QUOTES
		l.skipQuoted(c, !l.noBackslashEscapes)
		return tokenQuotedIdent
	case c == '"', c == '`': // as MySQL quotes names. PostgreSQL has no operator with it
		l.skipQuoted(c, false)
		return tokenQuotedIdent
	case c == '$' && !l.mysql:
		l.skipDollar()
		return tokenOther
	case isDigit(c):
		l.skipWhile(isDigit) // no further: in 1E'\'' the number ends before the E
		return tokenOther
	case isLetter(c):
		return l.scanWord()
	}
	l.pos++
	switch c {
	case ';':
		return tokenSemicolon // in parentheses, too: CREATE RULE has statements there
	case '(':
		l.depth++
	case ')':
		l.depth--
		l.malformed = l.malformed || l.depth < 0
	}
	return tokenOther
}

// scanWord moves behind a word, or behind a literal in which the backslash escapes. Other prefixes (B, N, U&, X) don't
// change where a literal ends.
func (l *lexer) scanWord() tokenKind {
	start := l.pos
	l.skipWhile(func(c byte) bool { return isLetter(c) || isDigit(c) || c == '$' })
	if l.peek(0) != '\'' || !(token{text: l.text[start:l.pos]}).is("E") {
		return tokenWord
	}
	// Continued on another line, a literal keeps its kind: without its E, the quote in E'a' \n '\'' would seem to close
	// it.
	for {
		l.skipQuoted('\'', true)
		if !l.skipToContinuation() {
			return tokenOther
		}
	}
}

// skipToContinuation moves to the literal that continues the one before: only blanks, among them a newline, are between them.
func (l *lexer) skipToContinuation() bool {
	after := *l
	for after.skipSpace() || after.skipLineComment() {
	}
	if after.peek(0) != '\'' || !strings.ContainsAny(l.text[l.pos:after.pos], "\n\r") {
		return false
	}
	l.pos = after.pos
	return true
}

// skipQuoted moves behind a closing quote. A doubled one does not close.
func (l *lexer) skipQuoted(quote byte, escapes bool) {
	for l.pos++; l.pos < len(l.text); l.pos++ {
		switch c := l.text[l.pos]; {
		case c == quote && l.peek(1) != quote:
			l.pos++
			return
		case c == quote, c == '\\' && escapes:
			l.pos++
		}
	}
	l.markUnterminated()
}

// skipDollar moves behind a literal between $tag$ and $tag$, or behind the dollar sign of a parameter.
func (l *lexer) skipDollar() {
	start := l.pos
	l.pos++
	if isDigit(l.peek(0)) { // in $1$$ a literal opens behind the parameter
		return
	}
	l.skipWhile(func(c byte) bool { return isLetter(c) || isDigit(c) })
	if l.peek(0) != '$' {
		return
	}
	l.pos++
	tag := l.text[start:l.pos]
	length := strings.Index(l.text[l.pos:], tag)
	if length < 0 {
		l.markUnterminated()
		return
	}
	l.pos += length + len(tag)
}

// skipSpaceAndComments moves behind white space and comments.
func (l *lexer) skipSpaceAndComments() {
	for l.skipSpace() || l.mysql && l.skipMySQLComment() || !l.mysql && (l.skipLineComment() || l.skipBlockComment()) {
	}
}

// skipSpace moves behind white space and reports whether there was any.
func (l *lexer) skipSpace() bool {
	start := l.pos
	l.skipWhile(func(c byte) bool { return strings.IndexByte(" \t\n\r\f\v", c) >= 0 })
	return l.pos > start
}

// skipLineComment moves behind -- and what follows on the line.
func (l *lexer) skipLineComment() bool {
	if l.peek(0) != '-' || l.peek(1) != '-' {
		return false
	}
	l.skipWhile(func(c byte) bool { return c != '\n' && c != '\r' })
	return true
}

// skipBlockComment moves behind a comment in /* */, which may hold others.
func (l *lexer) skipBlockComment() bool {
	if l.peek(0) != '/' || l.peek(1) != '*' {
		return false
	}
	for nested := 0; l.pos < len(l.text); l.pos++ {
		switch {
		case l.peek(0) == '/' && l.peek(1) == '*':
			nested++
			l.pos++
		case l.peek(0) == '*' && l.peek(1) == '/':
			nested--
			l.pos++
		}
		if nested == 0 {
			l.pos++
			return true
		}
	}
	l.markUnterminated()
	return true
}

// skipWhile moves on as long as the bytes are in class.
func (l *lexer) skipWhile(class func(byte) bool) {
	for l.pos < len(l.text) && class(l.text[l.pos]) {
		l.pos++
	}
}

// markUnterminated goes to the end of a text that has left something open.
func (l *lexer) markUnterminated() {
	l.pos, l.malformed = len(l.text), true
}

// peek is the byte n further on, or 0.
func (l *lexer) peek(n int) byte {
	if l.pos+n >= len(l.text) {
		return 0
	}
	return l.text[l.pos+n]
}

func isDigit(c byte) bool { return '0' <= c && c <= '9' }

// isLetter reports whether a name may start with c. Every byte beyond ASCII counts, in whatever encoding.
func isLetter(c byte) bool {
	return 'a' <= c && c <= 'z' || 'A' <= c && c <= 'Z' || c == '_' || c >= 0x80
}
