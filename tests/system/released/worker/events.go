package main

import (
	"bytes"
	"crypto/rand"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// token differs between processes.
var token = rand.Text()

type event struct {
	source, id, body string
	// response is stored unchanged if it is a []byte, and as JSON otherwise.
	response any
}

func deliverSingleEvents(c client, prefix string) error {
	return deliverEvents(c, prefix, []event{
		{source: "shop", id: "no response", body: "1", response: nil},
		{source: "shop", id: "bytes", body: "1", response: append(everyByte(), token...)},
		{source: "shop", id: "no bytes", body: "1", response: []byte{}},
		{source: "shop", id: "large", body: "1", response: append(bytes.Repeat(everyByte(), 3500), token...)},
		{
			source:   "shop",
			id:       "JSON",
			body:     "1",
			response: map[string]any{"token": token, "größe": "<事件>\u2028", "n": []any{1.50, nil, true}},
		},
		{source: "shop", id: "raw JSON", body: "1", response: json.RawMessage(`{"b": 1.00, "a" : "\u0041", "b":  "` + token + `"}`)},
		{source: "shop", id: "no payload", body: "", response: token},
		{source: "shop", id: "binary payload", body: string(everyByte()), response: token},
		{source: "json", id: "JSON digest", body: `{"b": 1.0, "a": "ü\u0041", "attempt": "` + token + `"}`, response: token},
		{source: "custom", id: "custom digest", body: "1", response: token},
		{source: "größe 事件", id: `🎉 "a" 'b' \n` + "\u00a0", body: "1", response: token},
		{source: "shop", id: strings.Repeat("é", 500), body: "1", response: token},
	})
}

// deliverEvents prints the result of each event, and checks that a different payload is rejected.
func deliverEvents(c client, prefix string, events []event) error {
	for _, e := range events {
		e.id = prefix + e.id
		result, err := c.do(e.source, e.id, e.body, e.handle)
		if err != nil {
			return fmt.Errorf("%.80q: %w", e.id, err)
		}
		fmt.Fprintf(os.Stdout, "%.80q: %d %q %s, %s\n", e.id, result.Status, result.Header, summarize(result.Body), result.ClaimedAt)
		_, err = c.do(e.source, e.id, `{"different": "payload"}`, e.handle)
		if !errors.Is(err, idempotency.ErrDigestMismatch) {
			return errors.Join(fmt.Errorf("%.80q: a different payload is not reported as a mismatch", e.id), err)
		}
	}
	return nil
}

func (e event) handle(tx *gorm.DB) error {
	if err := recordEffect(tx, e.id); err != nil {
		return err
	}
	switch response := e.response.(type) {
	case nil:
		return nil
	case []byte:
		header := map[string][]string{"Set-Cookie": {token, "b=ü"}, "Location": {"/?a&b"}, "X-Empty": {""}}
		return idempotency.RespondRaw(tx, 201, header, response)
	}
	return idempotency.Respond(tx, 200, e.response)
}

// fail delivers an event whose handler writes and then returns an error, and checks that the caller gets that error.
func fail(clients []client, id string) error {
	failure := errors.New("the handler failed")
	for _, c := range clients {
		_, err := c.do("failing", id, "1", func(tx *gorm.DB) error {
			if err := recordEffect(tx, id); err != nil {
				return err
			}
			return failure
		})
		if !errors.Is(err, failure) {
			return errors.Join(fmt.Errorf("%s: the handler's error is not returned", c.name), err)
		}
	}
	return nil
}

func recordEffect(tx *gorm.DB, id string) error {
	return tx.Exec("INSERT INTO effects VALUES (?)", id).Error
}

// summarize returns a short text that depends on every byte of a body.
func summarize(body []byte) string {
	if body == nil {
		return "nil"
	}
	return fmt.Sprintf("%.60q (%d bytes, SHA-256 %x)", body, len(body), sha256.Sum256(body))
}

func everyByte() []byte {
	all := make([]byte, 256)
	for i := range all {
		all[i] = byte(i)
	}
	return all
}
