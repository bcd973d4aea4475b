package triage

import (
	"crypto/sha256"
	"encoding/hex"
	"regexp"
	"strings"
	"unicode"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Reason returns the first line of the error that is not blank.
func (e Event) Reason() string {
	line, _, _ := strings.Cut(strings.TrimSpace(e.errorText()), "\n")
	return line
}

// stackStart matches the header of a goroutine's stack trace, or the first frame of one that has no header.
var stackStart = regexp.MustCompile(`goroutine \d+ \[|\n.+\n\t.+\.go:\d`)

// errorText returns the error without what is stored after it: a note, a stack trace, or the error before a cancellation.
func (e Event) errorText() string {
	text, _ := e.withoutNote()
	if strings.HasPrefix(text, store.CancelPrefix) {
		return store.CancelReason
	}
	if mayHaveStack := strings.Contains(text, "\n\t") || strings.Contains(text, "goroutine "); mayHaveStack {
		return stackStart.Split(text, 2)[0]
	}
	return text
}

// errorContains ignores case. It also accepts the reason of the event's group, as it is displayed.
func (e Event) errorContains(wanted string) bool {
	wanted = strings.ToLower(wanted)
	isIn := func(text string) bool { return strings.Contains(strings.ToLower(text), wanted) }
	text := e.errorText()
	return isIn(text) || isIn(DescribeReason(text)) || strings.Contains(wanted, mask) && isIn(e.maskedReason())
}

// TextOmitted reports whether a failure has only the type of its error, and not its text.
func (e Event) TextOmitted() bool {
	_, omitted := e.withoutNote()
	return omitted
}

// earlierTextOmittedNote is the store.TextOmittedNote of earlier versions.
const earlierTextOmittedNote = " (message not stored; add a Reason() string method to the error to store one)"

func (e Event) withoutNote() (text string, hadNote bool) {
	if text, hadNote = strings.CutSuffix(e.Error, store.TextOmittedNote); hadNote {
		return text, true
	}
	return strings.CutSuffix(e.Error, earlierTextOmittedNote)
}

// DescribeReason returns the text to display for a stored reason.
func DescribeReason(reason string) string {
	if reason == store.MismatchReason {
		return "event ID reused with a different payload"
	}
	return reason
}

// Group identifies the event's masked reason in a URL or a form, without revealing it. It depends on no other event, so an
// action assigns each event to the same group as the count before it.
func (e Event) Group() string {
	sum := sha256.Sum256([]byte(e.maskedReason()))
	return hex.EncodeToString(sum[:8])
}

// mask replaces the words that differ between events with the same cause.
const mask = "<id>"

// maskedReason returns the reason without its IDs, numbers and addresses. It keeps status codes.
func (e Event) maskedReason() string {
	id := e.Key.EventID
	w := word{rest: e.Reason()}
	if hasSeveralWords := strings.ContainsAny(id, " :/"); hasSeveralWords {
		w.rest = strings.ReplaceAll(w.rest, id, mask)
	}
	idIsDistinctive := len(id) > 1 && strings.ContainsFunc(id, unicode.IsLetter) // "503" could be a status code.
	var masked strings.Builder
	for w.rest != "" {
		w = w.next()
		masked.WriteString(w.gap)
		if idIsDistinctive && w.text == id || w.isVariable() {
			masked.WriteString(mask)
		} else {
			masked.WriteString(w.text)
		}
	}
	return masked.String()
}

// word is a word of a reason. Its fields are consecutive parts of that text.
type word struct {
	previous string
	gap      string
	text     string
	rest     string
}

// joiners connect the parts of a word, as in a UUID or an address.
const joiners = "_-.@+%"

// next returns the following word, whose text is empty if there is none.
func (w word) next() word {
	start := strings.TrimLeftFunc(w.rest, func(r rune) bool { return !isAlphanumeric(r) })
	end := strings.TrimLeftFunc(start, func(r rune) bool { return isAlphanumeric(r) || strings.ContainsRune(joiners, r) })
	text := strings.TrimRight(strings.TrimSuffix(start, end), joiners)
	return word{previous: w.text, gap: strings.TrimSuffix(w.rest, start), text: text, rest: start[len(text):]}
}

// isAlphanumeric accepts only ASCII, because some languages have no spaces around an ID.
func isAlphanumeric(r rune) bool {
	return r <= unicode.MaxASCII && (unicode.IsLetter(r) || unicode.IsDigit(r))
}

var (
	// randomLetters matches the generated IDs that happen to have no digit: Stripe's, and those of rand.Text.
	randomLetters = regexp.MustCompile(`^(?:[a-z]{2,5}_(?:[A-Za-z]{14}|[A-Za-z]{24})|[A-Z]{20,})$`)

	// nameWithDigits matches words such as "x509", "int64", "address_line1" and "http_503".
	nameWithDigits = regexp.MustCompile(`(?i)^(?:(?:[a-z]+|[a-z]{1,5}\d{1,3}|(?:status|code|error|http)[_-]?\d{3})(?:[_.-]|$))+$`)
	shortHash      = regexp.MustCompile(`^[0-9a-f]{7,}$`)

	// statusNumber matches the codes that HTTP and SMTP servers use.
	statusNumber = regexp.MustCompile(`^(?:[23]0\d|[45][0-6]\d|49\d|59\d)$`)

	// These match the word before a code, a status, an ID and a port.
	beforeCode   = regexp.MustCompile(`(?i)(?:status|code|error|errno|sqlstate)$`)
	beforeStatus = regexp.MustCompile(`(?i)(?:ed|^(?:http|smtp|api|1\.[01]|2|2\.0|response|responds|returns|got|said|says|with))$`)
	beforeID     = regexp.MustCompile(`(?:I[Dd]|(?i:^id|_id|account|amount|customer|event|invoice|item|job|order|payment|product|receipt|row|user))$`)
	beforePort   = regexp.MustCompile(`^(?:localhost|.+\..+)$`)
)

// isVariable reports whether the word is likely to differ between events that have the same cause.
func (w word) isVariable() bool {
	const shortestRandomID = 16
	switch {
	case strings.Contains(w.text, "@"):
		return true
	case !strings.ContainsFunc(w.text, unicode.IsDigit):
		return len(w.text) >= shortestRandomID && strings.ContainsFunc(w.text, unicode.IsUpper) && randomLetters.MatchString(w.text)
	case nameWithDigits.MatchString(w.text):
		return shortHash.MatchString(w.text)
	}
	return !w.isCode()
}

// isCode reports whether a word with digits tells causes apart: a status code, or the port of a service.
func (w word) isCode() bool {
	const longestCode = len("23505")
	const longestServicePort = len("5432") // A client's port is longer, and differs for each connection.
	switch {
	case len(w.text) > longestCode, strings.HasSuffix(w.gap, "/"):
		return false
	case beforeCode.MatchString(w.previous):
		return true
	case w.gap == ":" && beforePort.MatchString(w.previous):
		return len(w.text) <= longestServicePort
	case !statusNumber.MatchString(w.text):
		return false
	}

	// The number could be a status or a small ID. In doubt it is kept, because a split group does less harm than a merged one.
	startsClause := w.previous == "" || strings.ContainsAny(w.gap, ",;([") || strings.HasSuffix(w.gap, ": ")
	if startsClause || beforeStatus.MatchString(w.previous) {
		return true
	}
	namesSubject := strings.HasPrefix(strings.TrimPrefix(w.rest, `"`), ":") // Wrapped errors look like "shipment 404: timeout".
	return !namesSubject && !strings.HasSuffix(w.gap, "#") && !beforeID.MatchString(w.previous)
}
