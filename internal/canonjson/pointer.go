package canonjson

import (
	"fmt"
	"regexp"
	"strings"
)

// Pointer names a place below the root of a JSON document (RFC 6901), such as "/data/attempt". The empty one names
// none.
type Pointer string

// RFC 6901 has one spelling for each place: / in a name is ~1, and ~ is ~0.
var (
	pointerForm   = regexp.MustCompile(`^(/([^/~]|~[01])*)+$`)
	pointerEscape = strings.NewReplacer("~", "~0", "/", "~1")
)

// ParsePointer checks a pointer. The whole document, "", is refused: nothing would remain.
func ParsePointer(text string) (Pointer, error) {
	if !pointerForm.MatchString(text) {
		return "", fmt.Errorf("%q is not a JSON Pointer to a place in a document: want /name/name, with ~0 for ~ and ~1 for / in a name", text)
	}
	return Pointer(text), nil
}

// enter returns the pointers as they are seen from the member or element of this name, and whether one of them names
// it.
func enter(pointers []Pointer, name string) (below []Pointer, named bool) {
	if len(pointers) == 0 {
		return nil, false
	}
	prefix := "/" + pointerEscape.Replace(name)
	for _, pointer := range pointers {
		rest, found := strings.CutPrefix(string(pointer), prefix)
		switch {
		case !found:
		case rest == "":
			named = true
		case rest[0] == '/':
			below = append(below, Pointer(rest))
		}
	}
	return below, named
}
