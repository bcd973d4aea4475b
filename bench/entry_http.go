package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/webhook"
)

const (
	// maxBody leaves room for the large payload.
	maxBody   = 16 << 20
	keyHeader = "Idempotency-Key"
	jsonType  = "application/json"
	// customer stands for the result of authentication.
	customer     = "c1"
	baselinePath = "/baseline"
	libraryPath  = "/library"
)

func (t *trial) unquotedKey() (sides, error) { return t.api(t.serve(t.mux()), unquoted), nil }

func (t *trial) quotedKey() (sides, error) { return t.api(t.serve(t.mux()), strconv.Quote), nil }

func unquoted(key string) string { return key }

func (t *trial) mux() http.Handler {
	mux := http.NewServeMux()
	mux.Handle("POST "+baselinePath, httpHandler(func(w http.ResponseWriter, r *http.Request) error {
		if err := t.requestByHand(w, r); err != nil {
			return err
		}
		return respond(w)
	}))
	protect := webhook.IdempotencyKey(t.db, func(*http.Request) string { return customer }, webhook.MaxBody(maxBody))
	mux.Handle("POST "+libraryPath, protect(httpHandler(func(w http.ResponseWriter, r *http.Request) error {
		if err := t.behindMiddleware(r); err != nil {
			return err
		}
		return respond(w)
	})))
	return mux
}

// api returns the sides of a server that has baselinePath and libraryPath.
func (t *trial) api(url string, formatKey func(string) string) sides {
	header := func(event string, _ []byte) http.Header { return jsonHeader(keyHeader, formatKey(event)) }
	return sides{baseline: t.post(url+baselinePath, header), library: t.post(url+libraryPath, header)}
}

// behindMiddleware does the work of a handler that the library protects.
func (t *trial) behindMiddleware(r *http.Request) error {
	return t.write(t.db.WithContext(r.Context()), r.Header.Get(keyHeader))
}

// requestByHand does the work of a handler that protects itself.
func (t *trial) requestByHand(w http.ResponseWriter, r *http.Request) error {
	body, err := readBody(w, r)
	if err != nil {
		return err
	}
	return t.withResponseByHand(r.Context(), scopedKey(r.URL.Path, r.Header.Get(keyHeader)), body, defaultHandler.response)
}

// scopedKey keeps one customer from receiving the response of another, or that of another route.
func scopedKey(route, key string) string {
	return route + " " + customer + " " + strings.Trim(key, `"`)
}

func (t *trial) withResponseByHand(ctx context.Context, event string, body, response []byte) error {
	return t.hand.in(ctx).onceFor(event, body, func(tx *gorm.DB) error {
		if err := t.write(tx, event); err != nil {
			return err
		}
		return storeResponse(tx, event, response)
	})
}

// httpHandler responds to an error with 500, which fails the run.
type httpHandler func(http.ResponseWriter, *http.Request) error

func (h httpHandler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if err := h(w, r); err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
	}
}

func readBody(w http.ResponseWriter, r *http.Request) ([]byte, error) {
	return io.ReadAll(http.MaxBytesReader(w, r.Body, maxBody))
}

func respond(w http.ResponseWriter) error {
	w.Header().Set("Content-Type", jsonType)
	_, err := w.Write(defaultHandler.response)
	return err
}

// serve starts a server on loopback, and returns its URL.
func (t *trial) serve(handler http.Handler) string {
	server := httptest.NewServer(handler)
	t.cleanup(func() error {
		server.Close()
		return nil
	})
	return server.URL
}

// post returns a side that sends each event to url, and requires the status 200.
func (t *trial) post(url string, header func(event string, body []byte) http.Header) side {
	client := &http.Client{Transport: &http.Transport{}}
	t.cleanup(func() error {
		client.CloseIdleConnections()
		return nil
	})
	return func(event string) func() error {
		body := t.payload(event)
		request, err := http.NewRequest(http.MethodPost, url, bytes.NewReader(body))
		if err != nil {
			return func() error { return err }
		}
		request.Header = header(event, body)
		return func() error { return sendOK(client, request) }
	}
}

func sendOK(client *http.Client, request *http.Request) error {
	response, err := client.Do(request)
	if err != nil {
		return err
	}
	defer func() { _ = response.Body.Close() }()
	body, err := io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("the endpoint responded with %d: %s", response.StatusCode, body)
	}
	return err
}

// jsonHeader returns the header of a JSON request, with further names and values in turn.
func jsonHeader(pairs ...string) http.Header {
	header := http.Header{"Content-Type": {jsonType}}
	for pair := range slices.Chunk(pairs, 2) {
		header.Set(pair[0], pair[1])
	}
	return header
}
