package main

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"time"

	"golang.org/x/time/rate"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
)

// postsPerSecond is this process's share of the chat service's rate limit.
const postsPerSecond = 20

// announcement is the body of an outbox message.
type announcement struct {
	ActivityID int64  `json:"activity_id"`
	Text       string `json:"text"`
}

// chatClient calls a service that has a rate limit, and creates one post for each Idempotency-Key.
type chatClient struct {
	url     string
	limiter *rate.Limiter
}

func newChat(url string) *chatClient {
	return &chatClient{url: url, limiter: rate.NewLimiter(postsPerSecond, 1)}
}

// announce is the outbox's handler. It runs at least once, and the writes of the function that it returns commit once.
func (c *chatClient) announce(ctx context.Context, key string, message inbox.Message) (func(*gorm.DB) error, error) {
	var sent announcement
	if err := json.Unmarshal(message.Body, &sent); err != nil {
		return nil, idempotency.Permanent(err) // No retry can fix this message.
	}
	postID, err := c.post(ctx, key, sent.Text, message.Attempt)
	if err != nil {
		return nil, err
	}
	return func(tx *gorm.DB) error {
		return tx.Model(&Activity{ID: sent.ActivityID}).Update("post_id", postID).Error
	}, nil
}

// post returns the ID of the new post.
func (c *chatClient) post(ctx context.Context, key, text string, attempt int) (string, error) {
	// Waiting here holds no database connection, and avoids the rejections that would use up attempts.
	if err := c.limiter.Wait(ctx); err != nil {
		return "", err
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, c.url, strings.NewReader(text))
	if err != nil {
		return "", err
	}
	request.Header.Set("Content-Type", "text/plain; charset=utf-8")
	request.Header.Set("Idempotency-Key", key)
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return "", err
	}
	defer func() { _ = response.Body.Close() }()

	if response.StatusCode >= http.StatusMultipleChoices {
		return "", rejection(response, attempt)
	}
	var created struct {
		ID string `json:"id"`
	}
	if err := json.NewDecoder(response.Body).Decode(&created); err != nil {
		return "", fmt.Errorf("read the chat service's response: %w", err)
	}
	return created.ID, nil
}

// rejection returns the error that decides whether and when the inbox retries a post.
func rejection(response *http.Response, attempt int) error {
	err := fmt.Errorf("the chat service responded with %s", response.Status)
	isInvalidPost := response.StatusCode == http.StatusBadRequest || response.StatusCode == http.StatusUnprocessableEntity
	if isInvalidPost {
		return idempotency.Permanent(err)
	}
	// The header's delay replaces the backoff, so a short one alone would use up the attempts quickly.
	return inbox.RetryAfter(err, max(requestedDelay(response.Header), backoff(attempt)))
}

// requestedDelay reads Retry-After, which has a date or a number of seconds. It returns zero if the header is missing.
func requestedDelay(header http.Header) time.Duration {
	value := header.Get("Retry-After")
	if date, err := http.ParseTime(value); err == nil {
		return time.Until(date)
	}
	delay, _ := time.ParseDuration(value + "s")
	return delay
}
