package webui

import (
	"context"
	"encoding/json"
	"net/http"
	"net/url"

	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// event holds the data of an event's detail page.
type event struct {
	triage.Record

	// These describe the stored response.
	Status string
	Tone   tone
	Header http.Header
	Body   body

	// FailureTarget is set if the event has an unresolved failure.
	FailureTarget *target

	// SettleTarget is set if the event can be settled.
	SettleTarget *target

	// Messages hides those of the record, whose errors are not redacted. It lacks the last OmittedMessages.
	Messages        []message
	OmittedMessages int64
}

func eventURL(key store.Key) string {
	return "?" + url.Values{"source": {key.Source}, "event": {key.EventID}}.Encode()
}

// HasSeveralRecords reports whether a command of the CLI would affect more than the section that suggests it.
func (e *event) HasSeveralRecords() bool { return len(e.Unresolved()) > 1 }

func (p *page) loadEvent(ctx context.Context, key store.Key) error {
	record, err := p.triage.Load(ctx, key)
	if err != nil {
		return err
	}
	e := &event{Record: record, SettleTarget: p.settleTarget(record)}
	if record.Failure != nil {
		e.FailureTarget = p.newTarget(newFilter(failuresView, key))
	}
	if row := record.Row; row != nil {
		e.Status, e.Tone = describeStatus(!record.IsIncomplete(), row.Status)
		_ = json.Unmarshal(row.Header, &e.Header) // Other code may have written anything to the column.
		e.Body = newBody(row.Body)
	}
	p.Event = e
	return p.loadMessages(ctx, e)
}
