package triage

import (
	"crypto/sha256"
	"encoding/hex"
	"regexp"
	"slices"
	"strconv"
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

// errorText returns the error without what is stored after it: a note, a stack trace, or the previous error.
func (e Event) errorText() string {
	text, _ := e.withoutNote()
	text, _, _ = strings.Cut(text, store.PreviousErrorLabel)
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
	return isIn(text) || isIn(DescribeReason(text)) || strings.Contains(wanted, mask) && e.pattern().contains(wanted)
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

// HeldGroup is the [Event.Group] of the messages that are held back, whatever their errors were before that.
const HeldGroup = "0000000000000001"

// isInHeldGroup includes a message that is due only because its hold has run out. A worker will normally hold it again, so
// it must not escape an action on the group. A message leaves the group when its turn comes.
func (e Event) isInHeldGroup() bool { return e.IsHeld() || e.wasHeld }

// Group identifies the event's masked reason in a URL or a form, without revealing it. It depends on no other event, so an
// action assigns each event to the same group as the count before it.
func (e Event) Group() string {
	if e.isInHeldGroup() {
		return HeldGroup
	}
	sum := sha256.Sum256([]byte(e.pattern().masked()))
	return hex.EncodeToString(sum[:8])
}

// mask replaces the words that differ between events with the same cause.
const mask = "<id>"

// pattern is a reason, split into its words and the gaps between them.
type pattern []part

type part struct {
	text string

	// isVariable marks an ID, a number or an address, but not a status code.
	isVariable bool
}

// longID matches the IDs that would be split into a varying number of words: base64, and an IPv6 address.
var longID = regexp.MustCompile(`[A-Za-z0-9+/]{60,}=*|\[[0-9a-f]*:[0-9a-f]*:[0-9a-f:]+\]`)

// mayHaveLongID is much faster than longID.
func mayHaveLongID(text string) bool {
	for field := range strings.FieldsFuncSeq(text, func(r rune) bool { return r == ' ' || r == '"' || r == '.' }) {
		if len(field) >= 60 || strings.Contains(field, "]:") {
			return true
		}
	}
	return false
}

// wordsPerEnd limits the time and memory that a long reason needs. Its middle is masked, because a wrapped error ends with its cause.
const wordsPerEnd = 50

func (e Event) pattern() pattern {
	id := e.Key.EventID
	reason := e.Reason()
	if mayHaveLongID(reason) {
		reason = longID.ReplaceAllString(reason, mask)
	}
	if hasSeveralWords := strings.ContainsAny(id, " :/"); hasSeveralWords {
		reason = strings.ReplaceAll(reason, id, mask)
	}
	var words []word
	for w := (word{rest: reason}); w.rest != ""; {
		w = w.next()
		words = append(words, w)
	}
	if len(words) > 2*wordsPerEnd {
		words = slices.Replace(words, wordsPerEnd, len(words)-wordsPerEnd, word{gap: " ", text: mask})
	}

	idIsDistinctive := len(id) > 1 && strings.ContainsFunc(id, unicode.IsLetter) // "503" could be a status code.
	p := make(pattern, 0, 2*len(words))
	for _, w := range words {
		isOwnID := idIsDistinctive && w.text == id
		p = append(p, part{text: w.gap}, part{text: w.text, isVariable: isOwnID || w.isVariable()})
	}
	return p
}

func (p pattern) String() string {
	var text strings.Builder
	for _, part := range p {
		text.WriteString(part.text)
	}
	return text.String()
}

// masked returns the text without any of its variable parts.
func (p pattern) masked() string {
	general := slices.Clone(p)
	general.generalize(nil)
	return general.String()
}

// generalize masks the variable parts that another pattern does not share.
func (p pattern) generalize(other pattern) {
	for i := range p {
		isShared := len(other) == len(p) && other[i] == p[i]
		if p[i].isVariable && !isShared {
			p[i].text = mask
		}
	}
}

// contains reports whether consecutive parts begin with a lower-case text, in which a mask stands for any variable part.
func (p pattern) contains(wanted string) bool {
	for start := range p {
		rest := wanted
		for _, part := range p[start:] {
			text := strings.ToLower(part.text)
			if part.isVariable && strings.HasPrefix(rest, mask) {
				text = mask
			}
			if strings.HasPrefix(text, rest) {
				return true
			}
			if !strings.HasPrefix(rest, text) {
				break
			}
			rest = rest[len(text):]
		}
	}
	return false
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

	// nameWithDigits matches words such as "s3", "address_line1", "orders_ibfk_1", "sqs.us-east-1.amazonaws.com" and "http_503",
	// and the status codes "5xx" and "5.1.1".
	nameWithDigits = regexp.MustCompile(`^(?:(?:[a-z]+\d?(?:[_.-]|$))+|\w+_ibfk_\d+|[a-z][a-z\d-]*(?:\.[a-z\d-]+)+\.[a-z]+|` +
		`(?i:status|code|error|http)[_-]?\d{3}|[45]xx|[45]\.\d\.\d+)$`)

	// statusNumber matches the codes that HTTP and SMTP servers use.
	statusNumber = regexp.MustCompile(`^(?:20[0-4]|30[1-8]|4[0-2]\d|431|45[0-4]|499|50\d|52\d|53[05]|55[0-4])$`)

	// These match the word before a code, an ID and a port.
	beforeCode = regexp.MustCompile(`(?i)(?:status|code|error|errno|sqlstate|http)$`)
	beforeID   = regexp.MustCompile(`(?:I[Dd]|(?i:^id|_id|account|amount|customer|event|invoice|item|job|message|order|payment|product|` +
		`receipt|row|shipment|subscription|tenant|ticket|user))$`)
	beforePort = regexp.MustCompile(`^(?:localhost|.+\..+)$`)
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
		return beforeID.MatchString(strings.TrimRightFunc(w.text, unicode.IsDigit)) // "user7" is not a name.
	}
	return !w.isCode()
}

// isCode reports whether a word with digits tells causes apart: a status code, or the port of a service.
func (w word) isCode() bool {
	const longestCode = 6
	const firstClientPort = 32768
	followsHost := w.gap == ":" && beforePort.MatchString(w.previous) || w.gap == ">:" // An IPv6 address is masked already.
	switch {
	case len(w.text) > longestCode, strings.HasSuffix(w.gap, "/"):
		return false
	case beforeCode.MatchString(w.previous):
		return true
	case followsHost:
		port, err := strconv.Atoi(w.text)
		return err == nil && port < firstClientPort
	case !statusNumber.MatchString(w.text), strings.HasSuffix(w.gap, "#"):
		return false
	}

	// The number could be a status or a small ID. In doubt it is kept, because a split group does less harm than a merged one.
	followsNoun := slices.Contains([]string{" ", "=", ` "`, " '"}, w.gap) && beforeID.MatchString(w.previous)
	return !followsNoun
}
