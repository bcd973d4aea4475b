package webhook

import (
	"maps"
	"mime"
	"net/http"
	"slices"
	"strings"
	"unicode/utf8"
)

// shadowedPrefix is prepended to the stored name of a header if a trailer has the same name, as RPC metadata may.
const shadowedPrefix = "Idempotent-Header-"

// unstoredHeaders are specific to one connection or client, so they are not replayed.
var unstoredHeaders = []string{
	"Set-Cookie", "Date", "Connection", "Keep-Alive", "Proxy-Authenticate", "Proxy-Connection", "Te", "Transfer-Encoding", "Upgrade",
}

func equalHeaders(a, b http.Header) bool { return maps.EqualFunc(a, b, slices.Equal) }

// sessionHeaders are those that session libraries add to, without writing a response.
var sessionHeaders = []string{"Set-Cookie", "Vary", "Cache-Control"}

func equalExceptSession(a, b http.Header) bool {
	a = maps.Clone(a)
	b = maps.Clone(b)
	for _, name := range sessionHeaders {
		a.Del(name)
		b.Del(name)
	}
	return equalHeaders(a, b)
}

// applyHeaderChanges repeats on target the changes that turned before into after. The first value of a header could have
// come from Add or Set. It is added for sessionHeaders, and set for others.
func applyHeaderChanges(target, before, after http.Header) {
	for name := range before {
		if _, kept := after[name]; !kept {
			delete(target, name)
		}
	}
	for name, values := range after {
		old, existed := before[name]
		if existed && slices.Equal(old, values) {
			continue
		}
		extended := len(values) > len(old) && slices.Equal(old, values[:len(old)])
		if extended && (len(old) > 0 || slices.Contains(sessionHeaders, name)) {
			target[name] = slices.Concat(target[name], values[len(old):])
		} else {
			target[name] = slices.Clone(values)
		}
	}
}

// declaredTrailers returns the names listed in the Trailer header. Those fields are sent after the body.
func declaredTrailers(header http.Header) []string {
	var names []string
	for _, list := range header["Trailer"] {
		for name := range strings.SplitSeq(list, ",") {
			names = append(names, http.CanonicalHeaderKey(strings.TrimSpace(name)))
		}
	}
	return names
}

// sanitizeHeader rewrites header so that a client can parse it and the database can store it. net/http also drops
// invalid names and replaces line breaks, but only when it sends the response, after storing it would have failed.
func sanitizeHeader(header http.Header) {
	for name, values := range header {
		if strings.ContainsFunc(name, invalidInHeaderName) {
			delete(header, name)
			continue
		}
		sanitized := make([]string, len(values))
		for i, value := range values {
			sanitized[i] = sanitizeHeaderValue(value)
		}
		header[name] = sanitized
	}
}

func invalidInHeaderName(c rune) bool {
	isVisibleASCII := c > ' ' && c < 0x7f
	return !isVisibleASCII || strings.ContainsRune(`()<>@,;:\"/[]?={}`, c)
}

// sanitizeHeaderValue returns value as trimmed UTF-8, with spaces in place of control characters other than tabs.
func sanitizeHeaderValue(value string) string {
	if !utf8.ValidString(value) {
		value = decodeLatin1(value) // Latin-1 is the historical encoding of HTTP headers.
	}
	value = strings.Map(func(c rune) rune {
		isControl := c < ' ' || c == 0x7f
		if isControl && c != '\t' {
			return ' '
		}
		return c
	}, value)
	return strings.TrimSpace(value)
}

func decodeLatin1(text string) string {
	runes := make([]rune, len(text))
	for i := range len(text) {
		runes[i] = rune(text[i])
	}
	return string(runes)
}

// maxDoubledBytes limits the work of undoubleHeader. It leaves room for several copies of the longest valid ID.
const maxDoubledBytes = 8 * maxIDBytes

// undoubleHeader returns the original value of a header whose identical lines a proxy may have joined with commas. The
// original may contain commas itself: "a,b, a,b" becomes "a,b".
func undoubleHeader(value string) string {
	if len(value) > maxDoubledBytes {
		return value
	}
	parts := strings.Split(value, ",")
	period := 1
	for !repeatsEvery(parts, period) {
		period++
	}
	return strings.TrimSpace(strings.Join(parts[:period], ","))
}

// repeatsEvery reports whether parts consists of repetitions of its first period elements, ignoring surrounding white
// space. It is true if period is len(parts).
func repeatsEvery(parts []string, period int) bool {
	if len(parts)%period != 0 {
		return false
	}
	return slices.EqualFunc(parts[period:], parts[:len(parts)-period], func(a, b string) bool {
		return strings.TrimSpace(a) == strings.TrimSpace(b)
	})
}

// headerWithCommas returns a header whose value is known to have a comma. AWS's adapter for Lambda splits such a header into
// several values. If any value still has a comma, the header was repeated instead, and only its first line counts.
func headerWithCommas(header http.Header, name string) string {
	values := header.Values(name)
	if slices.ContainsFunc(values, func(value string) bool { return strings.Contains(value, ",") }) {
		return values[0]
	}
	return strings.Join(values, ",")
}

// mediaType returns the Content-Type in lower case and without parameters, or "" if it is malformed.
func mediaType(header http.Header) string {
	name, _, _ := mime.ParseMediaType(header.Get("Content-Type")) // An invalid parameter does not affect the name.
	return name
}
