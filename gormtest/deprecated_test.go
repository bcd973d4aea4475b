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

func TestStormOfAnotherSize(t *testing.T) {
	t.Parallel()
	var now, most, failed atomic.Int64
	report := Hammer(t, openShop(t), func(ctx context.Context, db *gorm.DB, event int) (any, error) {
		most.Store(max(most.Load(), now.Add(1)))
		defer now.Add(-1)
		return idempotency.Do(db, "shop", eventID(event), nil, func(tx *gorm.DB) error {
			if event == 1 && failed.Add(1) == 1 {
				return errTry
			}
			return pay(event)(tx)
		})
	}, WithEvents(3), WithDeliveries(4), WithConcurrency(2))
	if want := (HammerReport{Deliveries: 2 + 3*4 + 3, Ran: 4, Keys: 3, Refused: 1}); report != want || most.Load() > 2 {
		t.Errorf("%+v, want %+v; %d deliveries at a time, want 2", report, want, most.Load())
	}
}

func TestExemptCallsAreListed(t *testing.T) {
	t.Parallel()
	server := startEmptyServer(t)
	r := Record(t, openShop(t), WithExemptHosts("127.0.0.1"))
	call := func() error {
		answer, err := (&http.Client{Transport: r.Transport(nil)}).Get(server.URL + "/send?token=secret")
		return errors.Join(err, answer.Body.Close())
	}
	_, err := idempotency.Do(r.DB(), "shop", "evt_0", nil, func(*gorm.DB) error { return call() })
	if err := errors.Join(err, call()); err != nil { // the second call is made without a key
		t.Fatal(err)
	}
	calls := r.Calls()
	if len(calls) != 1 || calls[0].Method != http.MethodGet || calls[0].URL != server.URL+"/send" || !slices.Equal(calls[0].Keys, []string{"shop evt_0"}) {
		t.Errorf("got %+v", calls)
	}
}

// A payload is told by the digest of its source.
func TestMockExpectsPayload(t *testing.T) {
	t.Parallel()
	config := idempotency.Config{
		Table: "my_keys", Digest: idempotency.JSONDigest("/attempt"),
		Sources: map[string]idempotency.SourceConfig{"github": {Digest: idempotency.SHA256()}},
	}
	for _, test := range []struct {
		source, payload string
		taken           bool
	}{
		{"stripe", `{"id": 1, "attempt": 2}`, true},
		{"stripe", `{"id": 2, "attempt": 1}`, false},
		{"github", `{"id": 1, "attempt": 1}`, true},
		{"github", `{"id": 1, "attempt": 2}`, false},
	} {
		db, mock := openMock(t, sqlmock.QueryMatcherRegexp, config)
		Expect(mock).WithConfig(config).Claim(test.source, "evt_1").WithBody([]byte(`{"id": 1, "attempt": 1}`)).Won().Commits()
		if _, err := idempotency.Do(db, test.source, "evt_1", []byte(test.payload), nothing); (err == nil) != test.taken {
			t.Errorf("%s, %s: %v", test.source, test.payload, err)
		}
	}
	db, mock := openMock(t, sqlmock.QueryMatcherRegexp, idempotency.Config{})
	Expect(mock).Claim("stripe", "evt_1").WithBody([]byte("{}")).Won().Commits()
	if _, err := idempotency.Do(db, "stripe", "evt_1", []byte("{}"), nothing); err != nil {
		t.Error(err)
	}
}
