//go:build unix

package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"sync"
)

// bank is a mock payment service. It deduplicates requests by their idempotency key, and fails after a fifth of its
// charges.
type bank struct {
	mu       sync.Mutex
	requests int
	failures int
	byKey    map[string]chargeRequest
	// charges lists the requests that were charged, by event.
	charges map[string][]chargeRequest
	// conflicts lists the requests that had the key of a different one.
	conflicts []chargeRequest
}

type chargeRequest struct {
	Key   string
	Event string
	// Token identifies the run of the event's handler that added the charge to the outbox.
	Token string
}

func newBank() *bank {
	return &bank{byKey: map[string]chargeRequest{}, charges: map[string][]chargeRequest{}}
}

// ServeHTTP responds with the token of the key's charge.
func (b *bank) ServeHTTP(response http.ResponseWriter, request *http.Request) {
	var r chargeRequest
	if err := json.NewDecoder(request.Body).Decode(&r); err != nil {
		response.WriteHeader(http.StatusBadRequest) // The worker was killed during its request.
		return
	}
	token, ok := b.charge(r)
	if !ok {
		response.WriteHeader(http.StatusBadGateway)
		return
	}
	_, _ = io.WriteString(response, token)
}

func (b *bank) charge(r chargeRequest) (token string, ok bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.requests++
	if first, isDuplicate := b.byKey[r.Key]; isDuplicate {
		if first != r {
			b.conflicts = append(b.conflicts, r)
		}
		return first.Token, true
	}
	b.byKey[r.Key] = r
	b.charges[r.Event] = append(b.charges[r.Event], r)
	if rand.IntN(5) == 0 {
		b.failures++
		return "", false
	}
	return r.Token, true
}

func (b *bank) chargedEvents() int {
	b.mu.Lock()
	defer b.mu.Unlock()
	return len(b.charges)
}

// requestCharge calls the bank, and returns the token of the charge.
func requestCharge(ctx context.Context, bankURL string, r chargeRequest) (string, error) {
	body, _ := json.Marshal(r)
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, bankURL, bytes.NewReader(body))
	if err != nil {
		return "", err
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return "", err
	}
	defer func() { _ = response.Body.Close() }()
	if response.StatusCode != http.StatusOK {
		return "", fmt.Errorf("the bank responded with %s", response.Status)
	}
	token, err := io.ReadAll(response.Body)
	return string(token), err
}
