package clusters_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// reply is what the caller of an entry point receives.
type reply struct {
	// author identifies the handler that produced the response. It is empty for a batch, which stores no response.
	author   string
	replayed bool
	err      error
}

// entryPoint delivers an event. Its handler calls work, and then responds with author.
type entryPoint func(db *gorm.DB, event, author string, work func(*gorm.DB) error) reply

var entryPoints = map[string]entryPoint{
	"Do":                    viaDo,
	"Do without a response": viaDoWithoutResponse,
	"DoValue":               viaDoValue,
	"DoBatch":               viaDoBatch,
	"Handler":               viaWebhookHandler,
	"IdempotencyKey":        viaIdempotencyKey,
}

// noWait shows that a replay does not depend on retries within the wait.
var noWait = idempotency.WithWait(0)

func respondAfter(work func(*gorm.DB) error, author string) func(*gorm.DB) error {
	return func(tx *gorm.DB) error {
		if err := work(tx); err != nil {
			return err
		}
		return idempotency.RespondRaw(tx, http.StatusOK, http.Header{"Author": {author}}, []byte(author))
	}
}

func replyOf(result *idempotency.Result, err error) reply {
	if err != nil {
		return reply{err: err}
	}
	return reply{author: string(result.Body), replayed: result.Replayed}
}

func viaDo(db *gorm.DB, event, author string, work func(*gorm.DB) error) reply {
	return replyOf(idempotency.Do(db, source, event, nil, respondAfter(work, author), noWait))
}

func viaDoWithoutResponse(db *gorm.DB, event, _ string, work func(*gorm.DB) error) reply {
	return replyOf(idempotency.Do(db, source, event, nil, work, noWait))
}

func viaDoValue(db *gorm.DB, event, author string, work func(*gorm.DB) error) reply {
	value, result, err := idempotency.DoValue(db, source, event, nil, func(tx *gorm.DB) (string, error) { return author, work(tx) }, noWait)
	if err != nil {
		return reply{err: err}
	}
	return reply{author: value, replayed: result.Replayed}
}

func viaDoBatch(db *gorm.DB, event, _ string, work func(*gorm.DB) error) reply {
	handler := func(tx *gorm.DB, _ []idempotency.Event) error { return work(tx) }
	results, _ := idempotency.DoBatch(db, source, []idempotency.Event{{ID: event}}, handler, noWait)
	return reply{replayed: results[0].Replayed, err: results[0].Err}
}

func viaWebhookHandler(db *gorm.DB, event, author string, work func(*gorm.DB) error) reply {
	sender := webhook.Sender{
		Source: source,
		Verify: func(http.Header, []byte) error { return nil },
		ID:     func(http.Header, []byte) (string, error) { return event, nil },
	}
	handle := func(tx *gorm.DB, _ webhook.Event) error { return respondAfter(work, author)(tx) }
	return post(webhook.Handler(db, sender, handle), event)
}

func viaIdempotencyKey(db *gorm.DB, event, author string, work func(*gorm.DB) error) reply {
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Author", author)
		w.Header().Set("Only-From-"+author, "yes")
		if err := work(db.WithContext(r.Context())); err != nil {
			w.WriteHeader(http.StatusInternalServerError)
		}
		fmt.Fprint(w, author)
	})
	owner := func(*http.Request) string { return "customer" }
	return post(webhook.IdempotencyKey(db, owner)(handler), event)
}

// post sends a request, and checks that the whole response comes from one handler.
func post(handler http.Handler, event string) reply {
	request := httptest.NewRequest(http.MethodPost, "/", strings.NewReader("{}"))
	request.Header.Set("Idempotency-Key", event)
	response := httptest.NewRecorder()
	handler.ServeHTTP(response, request)

	author := response.Body.String()
	mixed := response.Header().Get("Author") != author
	for name := range response.Header() {
		other, marked := strings.CutPrefix(name, "Only-From-")
		mixed = mixed || marked && !strings.EqualFold(other, author)
	}
	if response.Code != http.StatusOK || mixed {
		return reply{err: fmt.Errorf("response %d %v %q", response.Code, response.Header(), author)}
	}
	return reply{author: author, replayed: response.Header().Get("Idempotent-Replayed") == "true"}
}
