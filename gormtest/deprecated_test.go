package gormtest

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/DATA-DOG/go-sqlmock"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

func TestHammerLoadOptions(t *testing.T) {
	t.Parallel()
	var inFlight, maxInFlight, failed atomic.Int64
	report := Hammer(t, openShop(t), func(ctx context.Context, db *gorm.DB, event int) (any, error) {
		maxInFlight.Store(max(maxInFlight.Load(), inFlight.Add(1)))
		defer inFlight.Add(-1)
		return idempotency.Do(db, "shop", eventID(event), nil, func(tx *gorm.DB) error {
			if event == 1 && failed.Add(1) == 1 {
				return errTry
			}
			return pay(event)(tx)
		})
	}, WithEvents(3), WithDeliveries(4), WithConcurrency(2))
	want := HammerReport{Deliveries: 2 + 3*4 + 3, Ran: 4, Keys: 3, Refused: 1}
	if report != want || maxInFlight.Load() > 2 {
		t.Errorf("got %+v, want %+v; got %d concurrent deliveries, want at most 2", report, want, maxInFlight.Load())
	}
}

func TestExemptCallsAreListed(t *testing.T) {
	t.Parallel()
	server := startEmptyServer(t)
	r := Record(t, openShop(t), WithExemptHosts("127.0.0.1"))
	call := func() error {
		response, err := (&http.Client{Transport: r.Transport(nil)}).Get(server.URL + "/send?token=secret")
		return errors.Join(err, response.Body.Close())
	}
	_, err := idempotency.Do(r.DB(), "shop", "evt_0", nil, func(*gorm.DB) error { return call() })
	if err := errors.Join(err, call()); err != nil { // The second call is made while no key is held.
		t.Fatal(err)
	}
	calls := r.Calls()
	if len(calls) != 1 || calls[0].Method != http.MethodGet || calls[0].URL != server.URL+"/send" ||
		!slices.Equal(calls[0].Keys, []string{"shop evt_0"}) {
		t.Errorf("got calls %+v, want one GET of /send under the key shop evt_0", calls)
	}
}

// A payload is compared using the digest that is configured for its source.
func TestMockExpectsPayload(t *testing.T) {
	t.Parallel()
	config := idempotency.Config{
		Table: "my_keys", Digest: idempotency.JSONDigest("/attempt"),
		Sources: map[string]idempotency.SourceConfig{"github": {Digest: idempotency.SHA256()}},
	}
	for _, test := range []struct {
		source, payload string
		wantMatch       bool
	}{
		{source: "stripe", payload: `{"id": 1, "attempt": 2}`, wantMatch: true},
		{source: "stripe", payload: `{"id": 2, "attempt": 1}`, wantMatch: false},
		{source: "github", payload: `{"id": 1, "attempt": 1}`, wantMatch: true},
		{source: "github", payload: `{"id": 1, "attempt": 2}`, wantMatch: false},
	} {
		db, mock := openMock(t, sqlmock.QueryMatcherRegexp, config)
		Expect(mock).WithConfig(config).Claim(test.source, "evt_1").WithBody([]byte(`{"id": 1, "attempt": 1}`)).Won().Commits()
		if _, err := idempotency.Do(db, test.source, "evt_1", []byte(test.payload), nothing); (err == nil) != test.wantMatch {
			t.Errorf("%s, %s: got error %v, want match %t", test.source, test.payload, err, test.wantMatch)
		}
	}
	db, mock := openMock(t, sqlmock.QueryMatcherRegexp, idempotency.Config{})
	Expect(mock).Claim("stripe", "evt_1").WithBody([]byte("{}")).Won().Commits()
	if _, err := idempotency.Do(db, "stripe", "evt_1", []byte("{}"), nothing); err != nil {
		t.Error(err)
	}
}

func TestAnswersExpectsAResponse(t *testing.T) {
	t.Parallel()
	db, mock := NewMock(t)
	header := map[string][]string{"Location": {"/o1"}}
	Expect(mock).Claim("shop", "json").Won().Answers(201, 7).Commits()
	Expect(mock).Claim("shop", "raw").Won().AnswersRaw(202, header, []byte("ok")).Commits()
	_, jsonErr := idempotency.Do(db, "shop", "json", nil, responds(201, 7))
	_, rawErr := idempotency.Do(db, "shop", "raw", nil, respondsRaw(header, "ok"))
	if err := errors.Join(jsonErr, rawErr); err != nil {
		t.Fatal(err)
	}
}
