package inbox_test

import (
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/gorm-idempotency/idempotency/inbox"
)

// A Retry-After header has a number of seconds or a date.
func ExampleRetryAfter() {
	// A handler returns this error after a response with status 429 or 503.
	rateLimited := func(response *http.Response) error {
		header := response.Header.Get("Retry-After")
		delay, _ := time.ParseDuration(header + "s") // With a delay of zero, Config.Backoff applies.
		if date, err := http.ParseTime(header); err == nil {
			delay = time.Until(date)
		}
		return inbox.RetryAfter(errors.New(response.Status), delay)
	}

	response := &http.Response{Status: "429 Too Many Requests", Header: http.Header{"Retry-After": {"120"}}}
	fmt.Println(rateLimited(response))
	// Output: 429 Too Many Requests
}
