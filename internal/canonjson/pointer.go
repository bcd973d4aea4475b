package canonjson

import (
	"encoding/json/jsontext"
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// Pointer is a JSON Pointer (RFC 6901) to a value below the root of a document, such as "/data/attempt". The empty
// Pointer matches nothing.
type Pointer string

// RFC 6901 has exactly one encoding for each location: in a name, / is written as ~1 and ~ as ~0.
var (
	pointerSyntax  = regexp.MustCompile(`^(/([^/~]|~[01])*)+$`)
	pointerEscaper = strings.NewReplacer("~", "~0", "/", "~1")
)

// ParsePointer validates a pointer. It rejects "", the whole document, because ignoring that would leave nothing.
func ParsePointer(text string) (Pointer, error) {
	if !pointerSyntax.MatchString(text) {
		return "", fmt.Errorf("%q is not a JSON Pointer to a field: want a path such as /data/attempt, "+
			"with ~ escaped as ~0 and / as ~1", text)
	}
	return Pointer(text), nil
}

// Names returns the names of the members, or the indexes of the elements, that lead to the value.
func (p Pointer) Names() []string { return slices.Collect(jsontext.Pointer(p).Tokens()) }

// descend returns the pointers that lead into the named member or element, relative to it. It also reports whether a
// pointer refers to that member or element itself.
func descend(pointers []Pointer, name []byte) (nested []Pointer, matched bool) {
	if len(pointers) == 0 {
		return nil, false
	}
	prefix := "/" + pointerEscaper.Replace(string(name))
	for _, pointer := range pointers {
		rest, found := strings.CutPrefix(string(pointer), prefix)
		switch {
		case !found:
		case rest == "":
			matched = true
		case rest[0] == '/':
			nested = append(nested, Pointer(rest))
		}
	}
	return nested, matched
}
