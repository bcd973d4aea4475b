package webui

import (
	"encoding/hex"
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// view is a kind of unprocessed event. Each has its own list.
type view struct {
	// Parameter is the query parameter that selects the view.
	Parameter string

	Title string

	// Noun names one event of the list.
	Noun string

	// kind is what the view lists.
	kind triage.Kinds
}

var (
	failuresView = &view{Parameter: "failed", Title: "Failures", Noun: "unresolved failure", kind: triage.Failures}
	deadView     = &view{Parameter: "dead", Title: "Dead letters", Noun: "dead letter", kind: triage.DeadLetters}
	pendingView  = &view{Parameter: "pending", Title: "Pending", Noun: "pending message", kind: triage.AllPending}

	views = []*view{failuresView, deadView, pendingView}
)

// viewOf returns the view that a query selects, or nil.
func viewOf(query url.Values) *view {
	for _, v := range views {
		if query.Has(v.Parameter) {
			return v
		}
	}
	return nil
}

// InInbox reports whether the view lists messages.
func (v *view) InInbox() bool { return v != failuresView }

// HasFailureTimes reports whether every event of the view has failed. Otherwise its period applies to the receipt.
func (v *view) HasFailureTimes() bool { return v != pendingView }

// filter selects the events of a view. It is what the URL of a list or a confirmation specifies.
type filter struct {
	triage.Selection

	View *view

	// State is "failed", "cancelled" or empty.
	State string
}

func newFilter(v *view, key store.Key) filter {
	return filter{View: v, Selection: triage.Selection{Kinds: v.kind, Source: key.Source, EventID: key.EventID}}
}

// Noun names one of the filter's events.
func (f filter) Noun() string {
	if f.OnlyCancelled {
		return "cancelled message"
	}
	return f.View.Noun
}

// TimeLabel names the time to which the filter's period applies.
func (f filter) TimeLabel() string {
	switch {
	case f.OnlyCancelled:
		return "Cancelled"
	case f.View.HasFailureTimes():
		return "Failed"
	}
	return "Received"
}

// selection returns the selection for an action on the filter's events.
func (f filter) selection() triage.Selection {
	if f.View.HasFailureTimes() {
		return f.Selection
	}
	return f.ByReceipt()
}

// actions returns those that can change the filter's kinds of events.
func (f filter) actions() []*action {
	return slices.DeleteFunc(slices.Clone(bulkActions), func(a *action) bool { return a.changes&f.Kinds == 0 })
}

// filterParameters are the query parameters of a filter, other than its view.
var filterParameters = []string{"source", "id", "event", "message", "since", "until", "error", "group", "state", orderingKeyParameter}

// maxParameterBytes is more than any stored ID, and as much as a stored error.
const maxParameterBytes = 4096

var groupPattern = regexp.MustCompile(`^[0-9a-f]{16}$`)

// parseFilter rejects every value that it cannot use, because ignoring one would select more events.
func parseFilter(v *view, query url.Values) (filter, error) {
	f := newFilter(v, store.Key{Source: query.Get("source"), EventID: query.Get("event")})
	f.IDContains = sanitize.ParseName(query.Get("id"))
	f.ErrorContains = query.Get("error")
	f.Group = query.Get("group")
	f.OrderingKey = query.Get(orderingKeyParameter)
	f.State = query.Get("state")
	f.OnlyCancelled = f.State == "cancelled"
	f.OmitsCancelled = f.State == "failed"

	isValidState := v == deadView && (f.OnlyCancelled || f.OmitsCancelled)
	if f.State != "" && !isValidState {
		return f, invalidParameter("state", `must be "failed" or "cancelled", and applies only to dead letters`)
	}
	if query.Has(orderingKeyParameter) {
		if !v.InInbox() {
			return f, invalidParameter(orderingKeyParameter, "applies only to dead letters and pending messages")
		}
		if err := checkOrderingKey(f.OrderingKey); err != nil {
			return f, err
		}
	}
	for _, name := range filterParameters {
		value := query.Get(name)
		switch {
		case len(query[name]) > 1:
			return f, invalidParameter(name, "must appear only once")
		case !utf8.ValidString(value), strings.Contains(value, "\x00"), len(value) > maxParameterBytes:
			return f, invalidParameter(name, fmt.Sprintf("must be text of at most %d bytes", maxParameterBytes))
		}
	}
	if query.Has("event") && (f.Source == "" || f.EventID == "") {
		return f, invalidParameter("event", "needs an ID and a source")
	}
	if query.Has("group") && !groupPattern.MatchString(f.Group) {
		return f, invalidParameter("group", "must be 16 hexadecimal digits")
	}
	if query.Has("message") {
		hash, err := hex.DecodeString(query.Get("message"))
		if err != nil || len(hash) != len(f.BodyHash) || [32]byte(hash) == [32]byte{} || f.EventID == "" {
			return f, invalidParameter("message", "must identify a message of an event")
		}
		f.BodyHash = [32]byte(hash)
	}

	var err error
	if f.Since, err = parseTime(query, "since"); err != nil {
		return f, err
	}
	if f.Until, err = parseTime(query, "until"); err != nil {
		return f, err
	}
	if f.HasEmptyPeriod() {
		return f, badRequest("The start of the period must be before its end.")
	}
	return f, nil
}

func invalidParameter(name, requirement string) error {
	return badRequest(fmt.Sprintf("The parameter %q %s.", name, requirement))
}

// These are the formats of an input of type datetime-local.
const (
	minuteLayout = "2006-01-02T15:04"
	secondLayout = "2006-01-02T15:04:05.999"
)

// parseTime returns the zero time for an empty parameter. A time without a zone is in UTC.
func parseTime(query url.Values, name string) (time.Time, error) {
	text := query.Get(name)
	if text == "" {
		return time.Time{}, nil
	}
	for _, layout := range []string{minuteLayout, secondLayout, time.DateOnly, time.RFC3339} {
		at, err := time.Parse(layout, text)
		if err == nil && at.Equal(at.Truncate(time.Millisecond)) && triage.IsStorable(at) {
			return at.UTC(), nil
		}
	}
	return time.Time{}, invalidParameter(name, "must be a time such as 2026-12-24T10:00, in whole milliseconds and not before 1970")
}

// formatTimeInput rounds down to a millisecond.
func formatTimeInput(at time.Time) string {
	switch {
	case at.IsZero():
		return ""
	case at.Equal(at.Truncate(time.Minute)):
		return at.UTC().Format(minuteLayout)
	}
	return at.UTC().Format(secondLayout)
}

// SinceInput and UntilInput return the values of the form's fields.
func (f filter) SinceInput() string { return formatTimeInput(f.Since) }
func (f filter) UntilInput() string { return formatTimeInput(f.Until) }

// UsesFoldedFields reports whether the form must show its rarely used fields, because one of them restricts the list.
func (f filter) UsesFoldedFields() bool {
	return f.OrderingKey != "" || f.ErrorContains != "" || !f.Since.IsZero() || !f.Until.IsZero()
}

// query is the inverse of parseFilter.
func (f filter) query() url.Values {
	query := url.Values{f.View.Parameter: {""}}
	for name, value := range map[string]string{
		"source": f.Source,
		"id":     sanitize.Name(f.IDContains),
		"event":  f.EventID,
		"since":  f.SinceInput(),
		"until":  f.UntilInput(),
		"error":  f.ErrorContains,
		"group":  f.Group,
		"state":  f.State,

		orderingKeyParameter: f.OrderingKey,
	} {
		if value != "" {
			query.Set(name, value)
		}
	}
	if f.HasMessage() {
		query.Set("message", hex.EncodeToString(f.BodyHash[:]))
	}
	return query
}

// URL returns the URL of the list or, if the filter selects one event, of that event.
func (f filter) URL() string {
	if f.EventID != "" {
		return eventURL(store.Key{Source: f.Source, EventID: f.EventID})
	}
	return "?" + f.query().Encode()
}

// WithGroup returns the filter for one group of its events or, given "", for all of them.
func (f filter) WithGroup(id string) filter {
	f.Group = id
	return f
}

// CancelledURL returns the URL of the cancelled messages that match the filter's other conditions.
func (f filter) CancelledURL() string {
	f.State = "cancelled"
	return f.URL()
}

// IsHeldGroup reports whether the filter selects the messages that are held back.
func (f filter) IsHeldGroup() bool { return f.Group == triage.HeldGroup }

// HasMessage reports whether the filter selects one of an event's payloads.
func (f filter) HasMessage() bool { return f.BodyHash != [32]byte{} }

// IsEmpty reports whether the filter selects the whole view.
func (f filter) IsEmpty() bool { return f.Source == "" && f.isOnlyBySource() }

// wholeEvent returns the key of the event that the filter selects. It reports false if the filter has other conditions, or no event.
func (f filter) wholeEvent() (store.Key, bool) {
	key := store.Key{Source: f.Source, EventID: f.EventID}
	return key, key.EventID != "" && f == newFilter(f.View, key)
}

func (f filter) isOnlyBySource() bool { return f == newFilter(f.View, store.Key{Source: f.Source}) }

// checkErrorAccess rejects a selection whose result would reveal the hidden error of a message.
func (c Config) checkErrorAccess(selection triage.Selection) error {
	hasMessages := selection.Kinds&^triage.Failures != 0
	if selection.UsesError() && hasMessages && !c.Errors.Enabled {
		return featureOff("Messages cannot be selected by their errors, which are hidden. To show them, use", c.Errors)
	}
	return nil
}
