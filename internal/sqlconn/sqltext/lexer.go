package sqltext

import (
	"iter"
	"strings"
)

// lexer splits SQL text into tokens in linear time. It follows the rules of PostgreSQL's scan.l. Copy it to look ahead.
type lexer struct {
	text string
	// mysql selects MySQL's rules for comments and literals instead. See mysql.go.
	mysql bool
	// noBackslashEscapes applies MySQL's NO_BACKSLASH_ESCAPES mode.
	noBackslashEscapes bool

	pos int
	// depth is the number of open parentheses.
	depth int
	// last is the most recently read token.
	last token
	// inVersionedComment reports that pos is inside a comment whose text MySQL executes.
	inVersionedComment bool
	// malformed is set by an unterminated quote or comment, or by unbalanced parentheses. The server rejects such a
	// text as a whole.
	malformed bool
}

// statements yields the first token of each statement, skipping leading parentheses. The loop body may read further
// tokens, up to the end of the statement. The rest of the last statement stays unread, so it cannot set l.malformed.
func (l *lexer) statements() iter.Seq[token] {
	return func(yield func(token) bool) {
		for l.next().kind != tokenEOF {
			if l.last.kind == tokenSemicolon || l.last.text == "(" {
				continue
			}
			if !yield(l.last) {
				return
			}
			isLast := !l.last.endsStatement() && !strings.Contains(l.text[l.pos:], ";")
			if isLast {
				return
			}
			for !l.last.endsStatement() {
				l.next()
			}
		}
	}
}

// next reads a token. At the end of the text it keeps returning tokenEOF.
func (l *lexer) next() token {
	l.skipSpaceAndComments()
	start := l.pos
	kind := l.scan()
	l.last = token{kind: kind, text: l.text[start:l.pos]}
	return l.last
}

// scan consumes the token at pos and returns its kind.
func (l *lexer) scan() tokenKind {
	c := l.peek(0)
	switch {
	case l.pos == len(l.text):
		if l.depth > 0 {
			l.malformed = true
		}
		return tokenEOF
	case c == '\'':
		l.skipQuoted(c, l.literalEscapes())
		return tokenOther
	case c == '"' && l.mysql: // This is a literal or, with ANSI_QUOTES, an identifier.
		l.skipQuoted(c, l.literalEscapes())
		return tokenQuotedIdent
	case c == '"', c == '`': // Backticks are MySQL's identifier quotes. No PostgreSQL operator contains one.
		l.skipQuoted(c, plainBackslash)
		return tokenQuotedIdent
	case c == '$' && !l.mysql:
		l.skipDollar()
		return tokenOther
	case isDigit(c):
		l.skipWhile(isDigit) // Only digits: in 1E'\'' the number ends before the E.
		return tokenOther
	case isLetter(c):
		return l.scanWord()
	}
	l.pos++
	switch c {
	case ';':
		return tokenSemicolon // Even inside parentheses, where CREATE RULE has statements.
	case '(':
		l.depth++
	case ')':
		l.depth--
		if l.depth < 0 {
			l.malformed = true
		}
	}
	return tokenOther
}

// scanWord consumes a word, or an escape string (E'...'). The other prefixes of literals (B, N, U&, X) do not change
// where a literal ends.
func (l *lexer) scanWord() tokenKind {
	start := l.pos
	l.skipWhile(func(c byte) bool { return isLetter(c) || isDigit(c) || c == '$' })
	word := token{text: l.text[start:l.pos]}
	startsEscapeString := l.peek(0) == '\'' && word.is("E")
	if !startsEscapeString {
		return tokenWord
	}
	// A continuation on another line is an escape string too. Otherwise the escaped quote in E'a' \n '\'' would seem
	// to close it.
	for {
		l.skipQuoted('\'', backslashEscapes)
		if !l.skipToContinuation() {
			return tokenOther
		}
	}
}

// skipToContinuation moves to the literal that continues the previous one, and reports whether there is one. Only white
// space and line comments may separate them, including at least one newline.
func (l *lexer) skipToContinuation() bool {
	ahead := *l
	for ahead.skipSpace() || ahead.skipLineComment() {
	}
	isContinuation := ahead.peek(0) == '\'' && strings.ContainsAny(l.text[l.pos:ahead.pos], "\n\r")
	if !isContinuation {
		return false
	}
	l.pos = ahead.pos
	return true
}

// escapeMode is how a backslash is interpreted between quotes.
type escapeMode int

const (
	plainBackslash   escapeMode = iota // A backslash is an ordinary character.
	backslashEscapes                   // A backslash escapes the next byte.
)

// literalEscapes returns the mode for a string literal without a prefix.
func (l *lexer) literalEscapes() escapeMode {
	if l.mysql && !l.noBackslashEscapes {
		return backslashEscapes
	}
	return plainBackslash
}

// skipQuoted consumes a quoted literal or identifier. A doubled quote does not close it.
func (l *lexer) skipQuoted(quote byte, escapes escapeMode) {
	for l.pos++; l.pos < len(l.text); l.pos++ {
		switch c := l.text[l.pos]; {
		case c == quote && l.peek(1) != quote:
			l.pos++
			return
		case c == quote, c == '\\' && escapes == backslashEscapes:
			l.pos++
		}
	}
	l.markUnterminated()
}

// skipDollar consumes a dollar-quoted literal ($tag$...$tag$), or the dollar sign of a parameter.
func (l *lexer) skipDollar() {
	start := l.pos
	l.pos++
	if isDigit(l.peek(0)) { // In $1$$, a literal starts after the parameter.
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

func (l *lexer) skipSpaceAndComments() {
	for l.skipSpace() || l.skipComment() {
	}
}

// skipComment consumes one comment, and reports whether there was one.
func (l *lexer) skipComment() bool {
	if l.mysql {
		return l.skipMySQLComment()
	}
	return l.skipLineComment() || l.skipBlockComment()
}

// skipSpace consumes white space, and reports whether there was any.
func (l *lexer) skipSpace() bool {
	start := l.pos
	l.skipWhile(isSpace)
	return l.pos > start
}

// skipLineComment consumes a -- comment, and reports whether there was one.
func (l *lexer) skipLineComment() bool {
	if l.peek(0) != '-' || l.peek(1) != '-' {
		return false
	}
	l.skipWhile(func(c byte) bool { return c != '\n' && c != '\r' })
	return true
}

// skipBlockComment consumes a /* */ comment, which may be nested, and reports whether there was one.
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

// skipWhile consumes bytes as long as they match.
func (l *lexer) skipWhile(matches func(byte) bool) {
	for l.pos < len(l.text) && matches(l.text[l.pos]) {
		l.pos++
	}
}

// markUnterminated consumes the rest of a text that ends inside a quote or comment.
func (l *lexer) markUnterminated() {
	l.pos = len(l.text)
	l.malformed = true
}

// peek returns the byte at pos+n, or 0 after the end of the text.
func (l *lexer) peek(n int) byte {
	if l.pos+n >= len(l.text) {
		return 0
	}
	return l.text[l.pos+n]
}

func isSpace(c byte) bool { return c == ' ' || '\t' <= c && c <= '\r' }

func isDigit(c byte) bool { return '0' <= c && c <= '9' }

// isLetter reports whether an identifier may start with c. That includes every non-ASCII byte, in any encoding.
func isLetter(c byte) bool {
	return 'a' <= c && c <= 'z' || 'A' <= c && c <= 'Z' || c == '_' || c >= 0x80
}
