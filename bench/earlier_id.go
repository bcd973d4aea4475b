package main

import (
	"fmt"
	"net/http"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// preset is a webhook provider, with requests that have all the parts of its IDs, as real ones do.
type preset struct {
	name   string
	sender webhook.Sender
	event  func(number int) gormtest.Fixture
}

// earlierID counts the round trips of a new event for each preset that sets Sender.EarlierID, with and without it.
func (b *bench) earlierID() (*table, error) {
	t := &table{Title: "Round trips of webhook.Handler per new event", Columns: []string{"preset", "EarlierID = nil"}}
	presets := []preset{
		{name: "GitHub", sender: webhook.GitHub(signingSecret), event: gitHubEvent},
		{name: "Shopify", sender: webhook.Shopify(signingSecret), event: gormtest.Shopify},
		{name: "Slack", sender: webhook.Slack(signingSecret), event: slackEvent},
	}
	return t, b.forEachFixture([]condition{network}, func(s *fixture) error {
		counter := &tripCounter{fixture: s}
		for _, l := range s.libraries {
			for _, p := range presets {
				without := p
				without.sender.EarlierID = nil
				t.add(l.name+", "+p.name, counter.webhookEvent(l.db, p), counter.webhookEvent(l.db, without))
			}
		}
		return counter.err
	})
}

func (c *tripCounter) webhookEvent(db *gorm.DB, p preset) spread {
	endpoint := webhook.Handler(db, p.sender, func(tx *gorm.DB, event webhook.Event) error { return placeOrder(tx, event.ID) })
	return c.fewest(func() int64 {
		c.fixture.placed++
		request := p.event(c.fixture.placed).Request(signingSecret)
		return c.count(func() error { return serveOK(endpoint, request) })
	})
}

func gitHubEvent(number int) gormtest.Fixture {
	event := gormtest.GitHub(number)
	event.Header.Set("X-GitHub-Hook-ID", "42") //nolint:canonicalheader // This is GitHub's spelling.
	return event
}

func slackEvent(number int) gormtest.Fixture {
	id := fmt.Sprintf("Ev%09d", number)
	body := fmt.Appendf(nil, `{"type":"event_callback","team_id":"T1","api_app_id":"A1","event_id":%q,`+
		`"event":{"type":"app_mention","user":"U1","channel":"C1","text":"Where is my order?"}}`, id)
	return gormtest.Fixture{Source: "slack", EventID: id, Header: http.Header{"Content-Type": {"application/json"}}, Body: body}
}
