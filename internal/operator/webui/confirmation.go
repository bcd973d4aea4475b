package webui

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"net/url"
	"slices"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
)

// confirmation holds the data of the page that precedes an action.
type confirmation struct {
	triage.Summary

	Action *action

	// Groups replaces those of the summary. It is empty if errors are hidden.
	Groups groupList

	// CountAllURL is set instead of Token if the selection is too large to count quickly. The total is then a lower bound.
	CountAllURL string

	// Token is the encoded order. It is empty if the action would change nothing.
	Token string

	// FormID makes each form unique, so that only a repetition of this one shares its result.
	FormID string
}

// loadConfirmation counts the events that an action would change. It changes nothing.
func (p *page) loadConfirmation(ctx context.Context, query url.Values) error {
	if !p.Actions.Enabled {
		return featureOff("Actions are off. To enable them, use", p.Actions)
	}
	requested := actionNamed(query.Get("confirm"))
	if p.Filter.View == nil || requested == nil || !requested.appliesTo(p.Filter.View) {
		return badRequest("The URL does not specify an action that applies to its events.")
	}
	for name := range query {
		isKnown := name == "confirm" || name == "count" || name == p.Filter.View.Parameter || slices.Contains(filterParameters, name)
		if !isKnown {
			return invalidParameter(name, "is unknown")
		}
	}
	if err := p.loadFilter(query); err != nil {
		return err
	}

	selection := p.Filter.selection()
	switch requested {
	case retryAction:
		selection = selection.ForRetry()
		selection.Kinds &= triage.Retryable
	case retryLastAction:
		if err := p.checkRetryLast(ctx); err != nil {
			return err
		}
		selection.Kinds = triage.Retryable // All payloads of an event move together, whichever list they are in.
	case settleAction:
		if _, isWholeEvent := p.Filter.wholeEvent(); !isWholeEvent {
			return badRequest("Only one whole event can be settled. Use the button on its page.")
		}
		selection.Kinds = p.tables.Kinds()
	}
	var summary triage.Summary
	var err error
	if query.Has("count") {
		summary, err = p.triage.Count(ctx, selection, nil)
	} else {
		summary, err = p.triage.Summarize(ctx, selection)
	}
	if err == nil && requested == retryAction {
		summary, err = p.triage.RecountForRetry(ctx, summary)
	}
	if err != nil {
		return err
	}

	c := &confirmation{Summary: summary, Action: requested, Groups: p.newGroupList(summary)}
	switch {
	case summary.Partial:
		query.Set("count", "all")
		c.CountAllURL = "?" + query.Encode()
	case c.Changeable() > 0:
		c.FormID = rand.Text()
		c.Token = order{
			Action:    requested.Name,
			Selection: summary.Confirmed,
			Count:     summary.Matched(),
			Database:  p.Database,
			ReturnURL: p.Filter.WithGroup("").URL(),
		}.encode()
	}
	p.Confirmation = c
	return nil
}

// Subject describes the selected events, such as "3 dead letters".
func (p *page) Subject(count int64) string {
	if p.Filter.View == pendingView && p.Confirmation.Action == retryAction {
		return plural(count, "waiting message")
	}
	return plural(count, p.Filter.Noun())
}

// Proposal describes the action and its events, such as "Retry 3 dead letters".
func (p *page) Proposal() string {
	c := p.Confirmation
	switch c.Action {
	case retryLastAction:
		return "Retry " + plural(c.Total(), "message") + " last"
	case settleAction:
		return "Settle this event"
	}
	return c.Action.Label + " " + p.Subject(c.Changeable())
}

// Changeable returns the number of counted events that are not running. No action of the web UI changes a running message.
func (c *confirmation) Changeable() int64 { return c.Total() - c.Running }

// Duration returns how long the workers need at least for a retry.
func (c *confirmation) Duration() time.Duration {
	return triage.Spread(c.Total(), triage.DefaultRate).Round(time.Second)
}

// NeedsForce reports whether the action would change nothing without force.
func (c *confirmation) NeedsForce() bool {
	return c.Expired == c.Total() || c.Expired > 0 && c.Action == retryLastAction
}

// order is a confirmed action. The form sends it as one field with a checksum, so that a lost or damaged part cannot
// widen the selection. The checksum is no authorization: anyone who can reach the UI can confirm any selection.
type order struct {
	Action    string
	Selection triage.Selection
	Count     int64

	// Database is the Config.Database of the confirmation. Another server may have taken over its address since then.
	Database string `json:",omitempty"`

	// ReturnURL is the page that shows the result.
	ReturnURL string
}

func (o order) encode() string {
	content, _ := json.Marshal(o) //nolint:musttag // Only decodeOrder reads it. Its times are in range, so it cannot fail.
	checksum := sha256.Sum256(content)
	return base64.RawURLEncoding.EncodeToString(slices.Concat(checksum[:], content))
}

var errDamagedForm = badRequest("The form is incomplete or damaged. Go back, reload the page and confirm again.")

func decodeOrder(token string) (order, error) {
	decoded, err := base64.RawURLEncoding.DecodeString(token)
	if err != nil || len(decoded) < sha256.Size {
		return order{}, errDamagedForm
	}
	content := decoded[sha256.Size:]
	if sha256.Sum256(content) != [sha256.Size]byte(decoded) {
		return order{}, errDamagedForm
	}

	// During a deploy, the form can come from a version whose selections have more conditions.
	decoder := json.NewDecoder(bytes.NewReader(content))
	decoder.DisallowUnknownFields()
	var o order
	if err := decoder.Decode(&o); err != nil || actionNamed(o.Action) == nil { //nolint:musttag // See encode.
		return order{}, errDamagedForm
	}
	return o, nil
}
