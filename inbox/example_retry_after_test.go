package inbox_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"time"

	"github.com/gorm-idempotency/idempotency/inbox"
)

// rateLimited returns a handler's error for a response with status 429 or 503.
func rateLimited(response *http.Response, message inbox.Message) error {
	header := response.Header.Get("Retry-After") // a number of seconds, or a date
	requested, _ := time.ParseDuration(header + "s")
	if date, err := http.ParseTime(header); err == nil {
		requested = max(time.Until(date), 0)
	}

	// The backoff doubles, so that 25 attempts last for about two days. It is random, so that the messages of a burst are
	// not retried together, and rejected again.
	backoff := rand.N(time.Second << min(message.Attempt, 15))
	return inbox.RetryAfter(errors.New(response.Status), requested+backoff)
}

// The message waits for as long as the service requests, plus a backoff.
func ExampleRetryAfter() {
	response := &http.Response{Status: "429 Too Many Requests", Header: http.Header{"Retry-After": {"1"}}}
	fmt.Println(rateLimited(response, inbox.Message{Attempt: 1}))
	// Output: 429 Too Many Requests
}
