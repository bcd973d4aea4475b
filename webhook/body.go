package webhook

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
)

const defaultMaxBody = 1 << 20

// readBody returns prefix followed by a request body of at most limit bytes. A limit of 0 means defaultMaxBody.
func readBody(prefix []byte, w http.ResponseWriter, r *http.Request, limit int64) ([]byte, error) {
	if r.Body == nil { // Some adapters leave it nil, as does http.NewRequest in tests.
		return prefix, nil
	}
	limited := http.MaxBytesReader(w, r.Body, cmp.Or(limit, defaultMaxBody))
	text, err := io.ReadAll(io.MultiReader(bytes.NewReader(prefix), limited))
	if err != nil {
		return nil, bodyError(err)
	}
	if consumedEarlier(r, text[len(prefix):]) {
		return nil, errBodyConsumed
	}
	return text, nil
}

// bodyError translates an error from reading the request body.
func bodyError(err error) error {
	var tooLarge *http.MaxBytesError
	switch {
	case errors.As(err, &tooLarge):
		return bodyTooLargeError{limit: tooLarge.Limit}
	case errors.Is(err, os.ErrDeadlineExceeded):
		return errBodyTimeout
	case errors.Is(err, http.ErrBodyReadAfterClose):
		return errBodyConsumed
	}
	return ErrBody
}

// consumedEarlier reports whether other code had read all or part of the request body, leaving only remaining.
func consumedEarlier(r *http.Request, remaining []byte) bool {
	shorterThanDeclared := int64(len(remaining)) < r.ContentLength
	if len(remaining) == 0 {
		formParsed := len(r.PostForm) > 0 || r.MultipartForm != nil
		return shorterThanDeclared || formParsed
	}
	// Middleware that decompresses the body changes its length. It keeps Content-Encoding, or removes Content-Length.
	mayBeDecompressed := r.Header.Get("Content-Encoding") != "" || r.Header.Get("Content-Length") == ""
	return shorterThanDeclared && !mayBeDecompressed
}

// withoutFormEncoding returns the value of a form whose only field is "payload", and any other body unchanged. No JSON
// document has that prefix, so the content type is not needed.
func withoutFormEncoding(body []byte) []byte {
	encoded, isPayload := bytes.CutPrefix(body, []byte("payload="))
	if !isPayload || bytes.ContainsRune(encoded, '&') {
		return body
	}
	decoded, err := url.QueryUnescape(string(encoded))
	if err != nil {
		return body
	}
	return []byte(decoded)
}

// invalidJSONPrefixes identify common reasons why a body is not a JSON object. The first match wins.
var invalidJSONPrefixes = []struct {
	prefix string
	reason string
}{
	{prefix: "\xef\xbb\xbf", reason: "starts with a byte-order mark"},
	{prefix: "\xff\xfe", reason: "is encoded as UTF-16"},
	{prefix: "\xfe\xff", reason: "is encoded as UTF-16"},
	{prefix: "{\x00", reason: "is encoded as UTF-16"},
	{prefix: "\x00{", reason: "is encoded as UTF-16"},
	{prefix: "\x1f\x8b", reason: "is compressed with gzip"},
	{prefix: "{", reason: "has a syntax error or is truncated"},
}

// invalidJSONError returns an ErrBody that explains why body is not a JSON object. It examines only the first bytes, so
// the error does not reveal the payload.
func invalidJSONError(header http.Header, body []byte) error {
	for _, known := range invalidJSONPrefixes {
		if bytes.HasPrefix(body, []byte(known.prefix)) {
			return fmt.Errorf("%w: it %s", ErrBody, known.reason)
		}
	}
	return fmt.Errorf("%w: got %d bytes with Content-Type %.100q", ErrBody, len(body), header.Get("Content-Type"))
}
