package webui

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/logline"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// action is a change that an operator can make to the events of a view.
type action struct {
	// Name identifies the action in URLs and in the log.
	Name string

	Label     string
	PastTense string

	// Deletes is set if the action cannot be reversed.
	Deletes bool

	// subcommand is the equivalent in the CLI.
	subcommand string

	// changes has the kinds of events that the action can change.
	changes triage.Kinds
}

var (
	retryAction   = &action{Name: "retry", Label: "Retry", PastTense: "Retried", subcommand: "retry", changes: triage.Retryable}
	cancelAction  = &action{Name: "cancel", Label: "Cancel", PastTense: "Cancelled", subcommand: "cancel", changes: triage.Cancellable}
	discardAction = &action{Name: "discard", Label: "Discard", PastTense: "Discarded", Deletes: true, subcommand: "discard", changes: triage.DeadLetters}
	dismissAction = &action{Name: "dismiss", Label: "Dismiss", PastTense: "Dismissed", Deletes: true, subcommand: "discard", changes: triage.Failures}

	// bulkActions apply to any selection of their kinds. Pages offer them in this order.
	bulkActions = []*action{retryAction, cancelAction, discardAction, dismissAction}
)

// actionNamed returns nil for an unknown name.
func actionNamed(name string) *action {
	for _, a := range []*action{retryAction, retryLastAction, cancelAction, discardAction, dismissAction, settleAction} {
		if a.Name == name {
			return a
		}
	}
	return nil
}

// Verb names the action in a sentence.
func (a *action) Verb() string { return strings.ToLower(a.Label) }

// Retries reports whether the action makes messages due.
func (a *action) Retries() bool { return a == retryAction || a == retryLastAction }

func (a *action) appliesTo(v *view) bool { return a.changes&v.kind != 0 }

// actionLink leads to the confirmation of an action.
type actionLink struct {
	*action

	URL string
}

func (a *action) link(f filter) actionLink {
	return actionLink{action: a, URL: "?confirm=" + a.Name + "&" + f.query().Encode()}
}

// actionLinks returns the actions for the events of a filter, or none if actions are off.
func (p *page) actionLinks(f filter) []actionLink {
	if !p.Actions.Enabled {
		return nil
	}
	var links []actionLink
	for _, a := range f.actions() {
		links = append(links, a.link(f))
	}
	return links
}

// maxFormBytes is enough for an order whose texts have the maximum length and are all escaped.
const maxFormBytes = 256 << 10

// serveAction carries out a confirmed order, and redirects to its result. Repeating the request is harmless, because
// the selection excludes the events that have failed or arrived after the confirmation.
func (h handler) serveAction(w http.ResponseWriter, r *http.Request) {
	ctx := r.Context()
	r.Body = http.MaxBytesReader(w, r.Body, maxFormBytes)
	request, err := h.parseAction(r)
	if err != nil {
		h.renderError(ctx, w, h.newPage(ctx), "Nothing was changed", err)
		return
	}

	// The action outlives its request, because a browser abandons that at the second click of a double click.
	result, err := h.submissions.once(r.PostForm, func() (actionResult, error) { return h.run(context.WithoutCancel(ctx), request) })
	if rejection, ok := errors.AsType[*requestError](err); ok {
		h.renderError(ctx, w, h.newPage(ctx), "Action rejected", rejection)
		return
	}
	result.Action = request.action
	result.Interrupted = err != nil
	result.At = time.Now()

	// The URL stays relative. http.Redirect would add the request's path, which a router or a proxy may have changed.
	w.Header().Set("Location", "?"+strings.TrimPrefix(request.ReturnURL, "?")+"&"+result.query().Encode())
	w.WriteHeader(http.StatusSeeOther)
}

// actionRequest is a valid POST request.
type actionRequest struct {
	order

	action     *action
	force      bool
	remoteAddr string

	// shown is the number on the button. Unlike Count, it excludes the events that a retry omits.
	shown int64
}

func (h handler) parseAction(r *http.Request) (actionRequest, error) {
	if err := r.ParseForm(); err != nil || len(r.PostForm["order"]) != 1 {
		return actionRequest{}, errDamagedForm
	}
	confirmed, err := decodeOrder(r.PostForm.Get("order"))
	if err != nil {
		return actionRequest{}, err
	}
	request := actionRequest{order: confirmed, action: actionNamed(confirmed.Action), force: r.PostForm.Get("force") == "yes", remoteAddr: r.RemoteAddr}
	request.shown, _ = strconv.ParseInt(r.PostForm.Get("shown"), 10, 64) // It affects only the description of the result.
	return request, h.config.checkErrorAccess(confirmed.Selection)
}

// checkOrder rejects an order that would change other events than its confirmation has shown. Another name does not prove
// that the database is another, because replicas can reach one database through different hosts.
func (h handler) checkOrder(ctx context.Context, t triage.Triage, confirmed order) error {
	reject := func(reason string) error {
		message := "Nothing was changed, because " + reason + ". Go back, reload the page and confirm again."
		return &requestError{status: http.StatusConflict, message: message}
	}
	if _, err := t.Tables(ctx); err != nil { // Otherwise an outage would leave it open whether a cancellation has begun.
		return err
	}
	if confirmed.Database != h.config.Database {
		isSameDatabase, err := t.HasCountedEvent(ctx, confirmed.Selection)
		if err != nil {
			return err
		}
		if !isSameDatabase {
			return reject("the confirmation seems to be for another database")
		}
	}
	err := t.CheckCount(ctx, confirmed.Selection, confirmed.Count)
	if errors.Is(err, triage.ErrMoreThanCounted) {
		return reject("more events match now than you have confirmed")
	}
	return err
}

// run carries out an order, and logs it. It returns the counts of the result, also with an error.
func (h handler) run(ctx context.Context, request actionRequest) (actionResult, error) {
	// These are warnings, because GORM's default level omits information. The first remains if the process is killed.
	logline.Warnf(ctx, h.db.Logger, "idempotency web UI: %v: started", request)
	result, err := h.checkAndChange(ctx, request)
	if err != nil {
		logline.Warnf(ctx, h.db.Logger, "idempotency web UI: %v: stopped, changed=%d skipped=%d: %v", request, result.Changed, result.Skipped, err)
	} else {
		logline.Warnf(ctx, h.db.Logger, "idempotency web UI: %v: finished, changed=%d skipped=%d", request, result.Changed, result.Skipped)
	}
	return result, err
}

// checkAndChange returns a requestError if it has certainly changed nothing.
func (h handler) checkAndChange(ctx context.Context, request actionRequest) (actionResult, error) {
	t, err := triage.Of(h.db)
	if err == nil {
		err = h.checkOrder(ctx, t, request.order)
	}
	if err != nil {
		return actionResult{}, notStarted(err)
	}
	var done triage.Counts
	retryOptions := triage.RetryOptions{Force: request.force, Rate: triage.DefaultRate}
	switch request.action {
	case cancelAction:
		return cancel(ctx, t, request.order)
	case settleAction:
		return h.settle(ctx, store.Key{Source: request.Selection.Source, EventID: request.Selection.EventID})
	case retryAction:
		done, err = t.Retry(ctx, request.Selection, retryOptions)
	case retryLastAction:
		done, err = retryLast(ctx, t, request.Selection, retryOptions)
	default:
		done, err = t.Discard(ctx, request.Selection, nil)
	}
	return actionResult{Changed: done.Total(), Skipped: done.Expired, Missed: request.shown - done.Reached()}, err
}

// notStarted explains an error that has occurred before the first change. The cause remains in the chain, for the log.
func notStarted(cause error) error {
	if errors.As(cause, new(*requestError)) {
		return cause
	}
	message := "Nothing was changed. " + describeError(cause) + " Once that is fixed, go back and confirm again."
	return store.Mark(cause, &requestError{status: http.StatusInternalServerError, message: message})
}

func cancel(ctx context.Context, t triage.Triage, confirmed order) (actionResult, error) {
	done, err := t.Cancel(ctx, confirmed.Selection, triage.CancelOptions{Limit: confirmed.Count})
	result := actionResult{Changed: done.Cancelled, Skipped: done.Remaining.Total(), Since: formatTimeInput(done.Began)}
	if err == nil && done.Cancelled > 0 {
		result.Until, err = endOfCancellation(ctx, t, confirmed.Selection.Source, done.Began)
	}
	if err != nil || done.Cancelled == confirmed.Count {
		return result, err
	}
	counted := confirmed.Selection
	counted.Kinds = triage.AllPending
	counted.ReceivedUntil = counted.Counted.Receipt.Add(time.Microsecond)
	stillPending, err := t.Count(ctx, counted, nil)
	result.Missed = confirmed.Count - done.Cancelled - stillPending.Total()
	return result, err
}

// endOfCancellation returns a time just after a source's newest dead letter. This process's clock may differ from the server's.
func endOfCancellation(ctx context.Context, t triage.Triage, source string, began time.Time) (string, error) {
	recent := triage.Selection{Kinds: triage.DeadLetters, Source: source, Since: began.Truncate(time.Millisecond)}
	newest, err := t.List(ctx, recent, triage.Cursor{}, 1)
	if len(newest.Events) == 0 {
		return "", err
	}
	return formatTimeInput(newest.Events[0].FailedAt.Add(time.Millisecond)), nil
}

// String describes the request for the log, on one line. It omits the error filter's text and the payload's hash.
func (r actionRequest) String() string {
	words := []string{r.action.Name}
	for _, v := range views {
		if r.Selection.Kinds&v.kind != 0 {
			words = append(words, "kind="+v.Parameter)
		}
	}
	addText := func(name, value string) {
		if value != "" {
			words = append(words, fmt.Sprintf("%s=%q", name, value))
		}
	}
	addTime := func(name string, at time.Time) {
		if !at.IsZero() {
			words = append(words, name+"="+at.UTC().Format(time.RFC3339Nano))
		}
	}
	addFlag := func(name string, isSet bool) {
		if isSet {
			words = append(words, name+"=true")
		}
	}
	addText("source", r.Selection.Source)
	addText("event", r.Selection.EventID)
	addText("id_contains", r.Selection.IDContains)
	addText("ordering_key", r.Selection.OrderingKey)
	addFlag("one_payload", r.Selection.BodyHash != [32]byte{})
	addTime("since", r.Selection.Since)
	addTime("until", r.Selection.Until)
	addTime("received_since", r.Selection.ReceivedSince)
	addTime("received_until", r.Selection.ReceivedUntil)
	addTime("newest", cmp.Or(r.Selection.Counted.DeadLetter, r.Selection.Counted.Waiting, r.Selection.Counted.Failure, r.Selection.Counted.Receipt))
	addFlag("omits_cancelled", r.Selection.OmitsCancelled)
	addFlag("only_cancelled", r.Selection.OnlyCancelled)
	addFlag("error_filter", r.Selection.ErrorContains != "")
	addText("group", r.Selection.Group)
	addFlag("force", r.force)
	addText("remote", r.remoteAddr)
	return strings.Join(words, " ")
}
