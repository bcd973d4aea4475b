package main

import (
	"encoding/json"
	"fmt"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// Activity is something that has happened to an issue.
type Activity struct {
	ID     int64
	Issue  string
	Action string

	// PostID identifies the announcement in the chat. It is empty until the chat service has accepted it.
	PostID string
}

// issueEvent has the fields that the program needs of GitHub's "issues" event.
type issueEvent struct {
	Action string
	Issue  struct {
		Number int64
		Title  string
	}
	Repository struct{ ID int64 }
}

// orderingKey includes the repository, because issues of different repositories can have the same number.
func (e issueEvent) orderingKey() string {
	return fmt.Sprintf("repo-%d/issue-%d", e.Repository.ID, e.Issue.Number)
}

func isIssueEvent(event webhook.Event) bool { return event.Header.Get("X-Github-Event") == "issues" }

// gitHubSender verifies GitHub's webhooks, and keeps those of one issue in the order of their arrival.
func gitHubSender(secret string) webhook.Sender {
	sender := webhook.GitHub(secret)
	sender.EarlierID = nil // A new application has no keys in an earlier format.
	sender.OrderingKey = func(event webhook.Event) (string, error) {
		if !isIssueEvent(event) {
			return "", nil // It needs no order.
		}
		var sent issueEvent
		err := event.Decode(&sent)
		return sent.orderingKey(), err
	}
	return sender
}

// recordActivity returns the webhook's handler. The activity and its announcement commit together, once per event.
func recordActivity(in *inbox.Inbox) func(*gorm.DB, webhook.Event) error {
	return func(tx *gorm.DB, event webhook.Event) error {
		if !isIssueEvent(event) {
			return nil
		}
		var sent issueEvent
		if err := event.Decode(&sent); err != nil {
			return err
		}
		issue := sent.orderingKey()
		activity := Activity{Issue: issue, Action: sent.Action}
		if err := tx.Create(&activity).Error; err != nil {
			return err
		}

		text := fmt.Sprintf("#%d %s: %s", sent.Issue.Number, sent.Action, sent.Issue.Title)
		body, err := json.Marshal(announcement{ActivityID: activity.ID, Text: text})
		if err != nil {
			return err
		}
		return in.Add(tx, inbox.Message{
			Source:      "announcement",
			ID:          issue + "/" + event.ID,
			OrderingKey: issue, // such as "repo-1/issue-7"
			Body:        body,
		})
	}
}
