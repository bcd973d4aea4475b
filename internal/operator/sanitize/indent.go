package sanitize

import (
	"bufio"
	"bytes"
	"encoding/json"
	"io"
)

// maxIndentDepth is how many levels of JSON are indented. Without a limit, the output would grow with the size of the
// input times its depth.
const maxIndentDepth = 10

// IndentJSON returns what an [Indenter] makes of text, or text itself if it is not valid JSON.
func IndentJSON(text []byte) []byte {
	if !json.Valid(text) {
		return text
	}
	var out bytes.Buffer
	indenter := NewIndenter(&out)
	_, _ = indenter.Write(text)
	_ = indenter.Flush() // A bytes.Buffer never fails.
	return out.Bytes()
}

// Indenter indents JSON by two spaces per level, but keeps each value that is nested more deeply than maxIndentDepth on
// one line. Unlike a jsontext.Encoder, it needs no memory for a long string.
type Indenter struct {
	out   *bufio.Writer
	depth int

	inString bool

	// inEscape reports that the previous byte began an escape sequence.
	inEscape bool

	// justOpened reports that an array or an object has begun, and may still turn out to be empty.
	justOpened bool
}

// NewIndenter returns an Indenter that writes to out. The caller must call Flush at the end.
func NewIndenter(out io.Writer) *Indenter {
	const bufferSize = 64 << 10 // This is the capacity of a pipe on Linux.
	return &Indenter{out: bufio.NewWriterSize(out, bufferSize)}
}

// Write takes the next part of valid JSON, which may be split anywhere. It never fails: Flush reports any error.
func (in *Indenter) Write(part []byte) (int, error) {
	for _, b := range part {
		if in.inString {
			in.writeInString(b)
		} else {
			in.writeOutsideString(b)
		}
	}
	return len(part), nil
}

// Flush writes what is buffered, and returns the first error of any write.
func (in *Indenter) Flush() error { return in.out.Flush() }

func (in *Indenter) writeInString(b byte) {
	in.put(b)
	switch {
	case in.inEscape:
		in.inEscape = false
	case b == '\\':
		in.inEscape = true
	case b == '"':
		in.inString = false
	}
}

func (in *Indenter) writeOutsideString(b byte) {
	switch b {
	case ' ', '\t', '\r', '\n':
	case '{', '[':
		in.beginValue()
		in.put(b)
		in.depth++
		in.justOpened = true
	case '}', ']':
		if !in.justOpened {
			in.breakLine(in.depth - 1)
		}
		in.put(b)
		in.depth--
		in.justOpened = false
	case ',':
		in.put(b)
		in.breakLine(in.depth)
	case ':':
		in.put(b)
		if in.isIndented() {
			in.put(' ')
		}
	default:
		in.beginValue()
		in.put(b)
		in.inString = b == '"'
	}
}

// beginValue starts the first line of an array or an object, now that it is known not to be empty.
func (in *Indenter) beginValue() {
	if in.justOpened {
		in.breakLine(in.depth)
		in.justOpened = false
	}
}

func (in *Indenter) breakLine(levels int) {
	if !in.isIndented() {
		return
	}
	in.put('\n')
	for range levels {
		_, _ = in.out.WriteString("  ")
	}
}

func (in *Indenter) isIndented() bool { return in.depth <= maxIndentDepth }

// put ignores the error, which the buffer retains for Flush.
func (in *Indenter) put(b byte) { _ = in.out.WriteByte(b) }
