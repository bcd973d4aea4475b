package idempotency

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
)

// Digest is what of a payload must be equal between deliveries of one event. Two deliveries whose sums differ are not
// the same event: the later one fails with [ErrDigestMismatch]. The zero Digest means the default.
type Digest struct {
	// Name identifies the function in stored rows, so that keys claimed before a source's digest was changed are
	// still compared under the one that claimed them. Give a changed function a new name. At most 1,024 bytes.
	Name string

	// Sum digests a payload. It must be deterministic and must not keep or change body.
	Sum func(body []byte) [32]byte
}

const (
	sha256Name         = "sha256"
	jsonPrefix         = "json"
	formName           = "multipart/form-data"
	maxDigestNameBytes = 1024
)

// SHA256 is the default: the SHA-256 sum of the payload's bytes.
func SHA256() Digest { return Digest{Name: sha256Name, Sum: sum256} }

func sum256(body []byte) [32]byte { return sha256.Sum256(body) }

// JSONDigest is the SHA-256 sum of the payload's canonical JSON without the values at these JSON Pointers (RFC 6901),
// for senders that change an attempt counter or reformat the payload between deliveries:
//
//	idempotency.JSONDigest("/data/attempt", "/pending_webhooks")
//
// Canonical means sorted names, no insignificant white space and one spelling of each string; numbers stay as written,
// so that 1 and 1.0 differ, and so do 9007199254740993 and 9007199254740992. A payload that has no canonical form,
// since it is not JSON, repeats a name in an object, or holds invalid UTF-8 or half a surrogate pair, is digested as
// its raw bytes.
//
// A pointer that is not one makes Plugin.Initialize fail with a [ConfigError].
func JSONDigest(ignore ...string) Digest {
	ignored := slices.Clone(ignore)
	slices.Sort(ignored)
	ignored = slices.Compact(ignored)

	// The name holds the pointers, so that the digest can be rebuilt from a row.
	digest := Digest{Name: jsonName(ignored)}
	pointers, err := parsePointers(ignored)
	if err != nil {
		return digest // without a Sum: Initialize refuses it, and explains by the name
	}
	digest.Sum = func(body []byte) [32]byte {
		canonical, err := canonjson.Canonical(body, pointers)
		if err != nil {
			return sha256.Sum256(body)
		}
		return sha256.Sum256(canonical)
	}
	return digest
}

// FormDigest is the SHA-256 sum of a form with files, multipart/form-data, without the boundary between its parts,
// which clients choose anew for each attempt.
func FormDigest() Digest { return Digest{Name: formName, Sum: sumForm} }

func sumForm(body []byte) [32]byte {
	for line := range bytes.Lines(body) {
		// The boundary keeps its leading dashes, because a value may contain it without them.
		boundary := bytes.TrimRight(line, "\r\n")
		isBoundary := len(boundary) > 2 && bytes.HasPrefix(boundary, []byte("--"))
		if isBoundary {
			return sha256.Sum256(bytes.ReplaceAll(body, boundary, boundary[:2]))
		}
	}
	return sha256.Sum256(body)
}

func jsonName(pointers []string) string {
	if pointers == nil {
		pointers = []string{}
	}
	list, err := json.Marshal(pointers)
	if err != nil {
		panic(err) // strings always marshal
	}
	return jsonPrefix + string(list)
}

func parsePointers(texts []string) ([]canonjson.Pointer, error) {
	pointers := make([]canonjson.Pointer, 0, len(texts))
	for _, text := range texts {
		if !utf8.ValidString(text) {
			return nil, fmt.Errorf("%q is not valid UTF-8", text) // the name could not tell it from others
		}
		pointer, err := canonjson.ParsePointer(text)
		if err != nil {
			return nil, err
		}
		pointers = append(pointers, pointer)
	}
	return pointers, nil
}

// queryPrefix stands before the name of the digest of a request's body.
const queryPrefix = "query+"

// WithQuery is the digest of a request: its query has to be the same, and d says what of its body. The payload is the
// query, a line break and the body.
func (d Digest) WithQuery() Digest {
	return Digest{Name: queryPrefix + d.Name, Sum: func(payload []byte) [sha256.Size]byte {
		query, body, _ := bytes.Cut(payload, []byte("\n"))
		sum := d.Sum(body)
		return sha256.Sum256(append(bytes.Clone(query), sum[:]...))
	}}
}

// builtinDigest finds one of the library's own digests by the name in a row.
func builtinDigest(name string) (Digest, bool) {
	switch name {
	case sha256Name:
		return SHA256(), true
	case formName:
		return FormDigest(), true
	}
	list, found := strings.CutPrefix(name, jsonPrefix)
	if !found {
		return Digest{}, false
	}
	var pointers []string
	if err := json.Unmarshal([]byte(list), &pointers); err != nil {
		return Digest{}, false
	}
	digest := JSONDigest(pointers...)
	return digest, digest.Name == name
}

func (d Digest) isZero() bool { return d.Name == "" && d.Sum == nil }

// problem says why the digest cannot be used, or "".
func (d Digest) problem() string {
	builtin, isBuiltin := builtinDigest(d.Name)
	switch {
	case d.Name == "":
		return "has no Name, which rows need to tell digests apart"
	case len(d.Name) > maxDigestNameBytes:
		return fmt.Sprintf("has a Name of %d bytes, and at most %d are allowed", len(d.Name), maxDigestNameBytes)
	case isBuiltin && builtin.Sum == nil:
		return "ignores what is not a JSON Pointer: " + pointerProblem(d.Name)
	case d.Sum == nil:
		return fmt.Sprintf("%q has no Sum; JSONDigest gives none for a pointer that is not valid UTF-8", d.Name)
	case isBuiltin && d.differs(builtin):
		return fmt.Sprintf("is named %q, which is the name of one of this library's", d.Name)
	}
	return ""
}

// probePayload is a payload that the library's own digests tell apart.
const probePayload = `{"b": 1, "a": 2}`

// differs reports whether two digests are seen to be different functions.
func (d Digest) differs(other Digest) bool {
	return d.Sum([]byte(probePayload)) != other.Sum([]byte(probePayload))
}

func pointerProblem(name string) string {
	var pointers []string
	if err := json.Unmarshal([]byte(strings.TrimPrefix(name, jsonPrefix)), &pointers); err != nil {
		return err.Error()
	}
	_, err := parsePointers(pointers)
	return err.Error()
}
