package canonjson

import (
	"bytes"
	"errors"
	"slices"
	"strconv"
	"strings"
)

// Canonical returns the JSON value in body in the one form that all texts of the same value share, for a digest:
//
//   - members in the order of their decoded names' bytes, no white space,
//   - strings with the escapes that they need: \", \\, and \u0000 to \u001f,
//   - numbers as written: 1, 1.0 and 1e0 differ, as do 9007199254740993 and 9007199254740992.
//
// Databases hold digests of this form, so it must stay as it is, to the byte.
//
// The values at the pointers in ignore are left out, members with their names. The elements of an array are numbered as
// they stand in body.
//
// Canonical refuses what parsers disagree on, in ignored places too: repeated names, invalid UTF-8, lone surrogates. It
// also refuses what is not one JSON value, or is nested more than 512 deep. What it refuses it never returns, so a
// digest may fall back on the raw bytes without a new collision.
func Canonical(body []byte, ignore []Pointer) ([]byte, error) {
	tokens, err := tokensOf(body)
	if err != nil {
		return nil, err
	}
	w := writer{tokens: tokens, text: make([]byte, 0, len(body))}
	if err := w.value(0, ignore); err != nil {
		return nil, err
	}
	return w.text, nil
}

// writer writes each token once, however deep it stands: joining the texts of parts would copy them at each level.
type writer struct {
	tokens  []token
	text    []byte
	members []member // of the objects that are being written, the innermost last
}

type member struct {
	name  string
	value int // its token
}

func (w *writer) value(at int, ignore []Pointer) error {
	switch text := w.tokens[at].text; {
	case text == "[":
		return w.array(at, ignore)
	case text == "{":
		return w.object(at, ignore)
	case strings.Contains(text, `\`):
		said, err := unquote(text)
		w.quote(said)
		return err
	default: // what has one spelling, or keeps its own
		w.text = append(w.text, text...)
		return nil
	}
}

func (w *writer) array(at int, ignore []Pointer) error {
	w.text = append(w.text, '[')
	for i, element := 0, at+1; element < w.tokens[at].next; i, element = i+1, w.tokens[element].next {
		var name string
		if len(ignore) > 0 { // or else a long array costs a string for each element
			name = strconv.Itoa(i)
		}
		if err := w.part(len(w.text), name, element, ignore); err != nil {
			return err
		}
	}
	w.end(']')
	return nil
}

func (w *writer) object(at int, ignore []Pointer) error {
	outer := len(w.members)
	for name := at + 1; name < w.tokens[at].next; name = w.tokens[name+1].next {
		said, err := unquote(w.tokens[name].text)
		if err != nil {
			return err
		}
		w.members = append(w.members, member{said, name + 1})
	}
	members := w.members[outer:]
	slices.SortFunc(members, func(a, b member) int { return strings.Compare(a.name, b.name) })
	w.text = append(w.text, '{')
	for i, member := range members {
		if i > 0 && member.name == members[i-1].name {
			return errors.New("jsontext: a name is repeated in an object")
		}
		start := len(w.text)
		w.quote(member.name)
		w.text = append(w.text, ':')
		if err := w.part(start, member.name, member.value, ignore); err != nil {
			return err
		}
	}
	w.end('}')
	w.members = w.members[:outer]
	return nil
}

// part ends a member or element that begins at start. An ignored one is written too, since it may be refused, and
// taken back.
func (w *writer) part(start int, name string, value int, ignore []Pointer) error {
	below, ignored := enter(ignore, name)
	err := w.value(value, below)
	w.text = append(w.text, ',')
	if ignored {
		w.text = w.text[:start]
	}
	return err
}

func (w *writer) end(bracket byte) {
	w.text = append(bytes.TrimSuffix(w.text, []byte(",")), bracket)
}

// quote writes a string with the escapes that JSON demands.
func (w *writer) quote(said string) {
	const hex = "0123456789abcdef"
	w.text = append(w.text, '"')
	for _, char := range []byte(said) {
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
