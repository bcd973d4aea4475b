package webui

import (
	"strings"
	"unicode/utf8"

	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
)

// maxBodyBytes is how much of a response or a payload the page shows.
const maxBodyBytes = 64 << 10

// body is a response or a payload, formatted for display. Text is empty if Binary is set.
type body struct {
	Text         string
	Binary       bool
	OmittedBytes int64
}

// newBody indents JSON and truncates long text.
func newBody(content []byte) body {
	if !utf8.Valid(content) {
		return body{Binary: true, OmittedBytes: int64(len(content))}
	}
	shown := content[:min(len(content), maxBodyBytes)]
	omitted := int64(len(content) - len(shown))
	if omitted == 0 {
		shown = sanitize.IndentJSON(shown)
	}
	return body{Text: sanitize.Text(strings.ToValidUTF8(string(shown), "")), OmittedBytes: omitted}
}

// preview returns the text with which a body begins, or "" if the body is binary. The prefix may end inside a character.
func preview(prefix []byte) string {
	text := strings.ToValidUTF8(string(prefix), "")
	rest, isValid := strings.CutPrefix(string(prefix), text)
	if !isValid || utf8.FullRuneInString(rest) {
		return ""
	}
	return text
}
