package webui

import (
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// maxMessages is how many of an event's messages its page shows. Each can have a payload of 32 MiB.
const maxMessages = 10

// message is a pending message or a dead letter on its event's page. Error is empty if errors are hidden.
type message struct {
	triage.Event

	// These are derived from the error, even if that is hidden. HasError ignores the reason of a cancellation.
	IsUnordered bool
	Cancelled   bool
	HasError    bool

	// Target has the actions that apply to the message, if any.
	Target *target

	// Payload is nil if payloads are hidden, or if the message has just been deleted.
	Payload *payload
}

// target is a message or a failure that an operator can act on. It has links if actions are on, and otherwise commands.
type target struct {
	Actions  []actionLink
	Commands []string
	Setting  string
}

type payload struct {
	// Request has the URL and the headers.
	Request body
	Body    body
}

// loadMessages adds the messages of the inbox to an event.
func (p *page) loadMessages(ctx context.Context, e *event) error {
	found := e.Record.Messages
	shown := found[:min(len(found), maxMessages)]
	e.OmittedMessages = int64(len(found) - len(shown))

	for _, stored := range shown {
		m := message{Event: p.redact(stored), IsUnordered: stored.LacksOrderingKey(), Cancelled: stored.IsCancelled()}
		m.HasError = stored.Error != "" && stored.Error != store.CancelReason
		f := newFilter(m.view(), e.Key)
		if len(found) > 1 {
			f.BodyHash = stored.BodyHash
		}
		f.Kinds = stored.Kind
		m.Target = p.newTarget(f)
		p.offerRetryLast(e.Record, m)
		if p.Payloads.Enabled {
			var err error
			m.Payload, err = p.loadPayload(ctx, stored)
			if err != nil {
				return err
			}
		}
		e.Messages = append(e.Messages, m)
	}
	return nil
}

// redact removes the error of a message, unless errors are enabled. Every message passes it before it is displayed.
func (p *page) redact(e triage.Event) triage.Event {
	if e.State != triage.Failed && !p.Errors.Enabled {
		e.Error = ""
	}
	return e
}

func (p *page) newTarget(f filter) *target {
	if p.Actions.Enabled {
		return &target{Actions: p.actionLinks(f)}
	}
	return &target{Commands: p.ActionCommands(f), Setting: p.Actions.Setting}
}

func (p *page) loadPayload(ctx context.Context, m triage.Event) (*payload, error) {
	stored, err := p.triage.Payload(ctx, m)
	if err != nil || stored == nil {
		return nil, err
	}
	var lines []string
	if stored.URL != "" {
		lines = append(lines, stored.URL)
	}
	for _, name := range slices.Sorted(maps.Keys(stored.Header)) {
		for _, value := range stored.Header[name] {
			lines = append(lines, name+": "+value)
		}
	}
	request := strings.ToValidUTF8(strings.Join(lines, "\n"), "\uFFFD")
	return &payload{Request: newBody([]byte(request)), Body: newBody(stored.Body)}, nil
}

// IsDead reports whether the message is a dead letter.
func (m message) IsDead() bool { return m.State == triage.Dead }

// WaitsForURL returns the URL of the event that holds the message back.
func (m message) WaitsForURL() string { return eventURL(m.WaitsForKey()) }

func (m message) view() *view {
	if m.IsDead() {
		return deadView
	}
	return pendingView
}
