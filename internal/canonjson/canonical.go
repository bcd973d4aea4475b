package canonjson

import (
	"bytes"
	"errors"
	"slices"
	"strconv"
)

// Canonical returns the canonical form of the JSON value in body, for use in a digest. All encodings of a value have
// the same canonical form:
//
//   - Members are sorted by the bytes of their decoded names, and there is no white space.
//   - Strings use only the required escapes: \", \\, and \u0000 to \u001f.
//   - Numbers are kept as written: 1, 1.0 and 1e0 differ, as do 9007199254740993 and 9007199254740992.
//
// Stored digests depend on this form, so not a byte of it may change.
//
// The values at the pointers in ignore are omitted, along with their member names. Array indexes refer to positions in
// body.
//
// Canonical rejects input that parsers disagree on, even inside ignored values: duplicate names, invalid UTF-8 and lone
// surrogates. It also rejects input that is not exactly one JSON value, or is nested more than 512 levels deep. Its
// output is never something that it would reject, so a digest can fall back to the raw bytes without adding collisions.
func Canonical(body []byte, ignore []Pointer) ([]byte, error) {
	tokens, err := tokenize(body)
	if err != nil {
		return nil, err
	}
	w := writer{body: body, tokens: tokens, text: make([]byte, 0, len(body))}
	if err := w.value(0, ignore); err != nil {
		return nil, err
	}
	return w.text, nil
}

// writer appends each token to a single buffer. Concatenating nested results instead would copy them at every level.
type writer struct {
	body   []byte
	tokens []token
	text   []byte

	// members is a stack of the members of the objects being written, with the innermost object last.
	members []member
}

type member struct {
	name  []byte
	index int // This is the index of the name's token. That of the value is next.
}

func (w *writer) source(index int) []byte {
	return w.body[w.tokens[index].start:w.tokens[index].end]
}

func (w *writer) value(index int, ignore []Pointer) error {
	text := w.source(index)
	switch text[0] {
	case '[':
		return w.array(index, ignore)
	case '{':
		return w.object(index, ignore)
	}
	w.scalar(text)
	return nil
}

func (w *writer) array(index int, ignore []Pointer) error {
	w.text = append(w.text, '[')
	position := 0
	for element := index + 1; element < w.tokens[index].next; element = w.tokens[element].next {
		var name []byte
		if len(ignore) > 0 { // Otherwise, avoid allocating a string for each element.
			name = strconv.AppendInt(nil, int64(position), 10)
		}
		if err := w.entry(len(w.text), name, element, ignore); err != nil {
			return err
		}
		position++
	}
	w.end(']')
	return nil
}

func (w *writer) object(index int, ignore []Pointer) error {
	outer := len(w.members)
	for name := index + 1; name < w.tokens[index].next; name = w.tokens[name+1].next {
		w.members = append(w.members, member{name: unquote(w.source(name)), index: name})
	}
	members := w.members[outer:]
	slices.SortFunc(members, func(a, b member) int { return bytes.Compare(a.name, b.name) })
	w.text = append(w.text, '{')
	for i, member := range members {
		if i > 0 && bytes.Equal(member.name, members[i-1].name) {
			return errors.New("canonjson: duplicate member name")
		}
		start := len(w.text)
		w.scalar(w.source(member.index))
		w.text = append(w.text, ':')
		if err := w.entry(start, member.name, member.index+1, ignore); err != nil {
			return err
		}
	}
	w.end('}')
	w.members = w.members[:outer]
	return nil
}

// entry writes the value of a member or element whose output begins at offset start. An ignored entry is written too,
// so that it is validated, and is then truncated.
func (w *writer) entry(start int, name []byte, value int, ignore []Pointer) error {
	nested, ignored := descend(ignore, name)
	err := w.value(value, nested)
	w.text = append(w.text, ',')
	if ignored {
		w.text = w.text[:start]
	}
	return err
}

func (w *writer) end(bracket byte) {
	w.text = append(bytes.TrimSuffix(w.text, []byte(",")), bracket)
}

// scalar writes a string with only the escapes that JSON requires, and any other scalar unchanged.
func (w *writer) scalar(text []byte) {
	if !hasEscape(text) {
		w.text = append(w.text, text...)
		return
	}
	const hex = "0123456789abcdef"
	w.text = append(w.text, '"')
	for _, char := range unquote(text) {
		switch {
		case char < ' ':
			w.text = append(w.text, '\\', 'u', '0', '0', hex[char>>4], hex[char&15])
		case char == '"' || char == '\\':
			w.text = append(w.text, '\\', char)
		default:
			w.text = append(w.text, char)
		}
	}
	w.text = append(w.text, '"')
}
