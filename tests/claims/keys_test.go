package claims

import (
	"context"
	"errors"
	"regexp"
	"strings"
	"testing"
	"unicode/utf8"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// invalidKeys are keys that cannot be stored, or are probably a mistake. The length limits are in bytes, however well a
// key compresses.
var invalidKeys = []struct{ source, id, field string }{
	{source: "", id: "e", field: "source"},
	{source: "s", id: "", field: "event id"},
	{source: "s\x00", id: "e", field: "source"},
	{source: "\xff", id: "e", field: "source"},
	{source: "s\r\n", id: "e", field: "source"},
	{source: "s", id: "\xed\xa0\x80", field: "event id"}, // A surrogate encoded as UTF-8.
	{source: "s", id: "\xc0\x80", field: "event id"},     // An overlong NUL.
	{source: "s", id: "e\t1", field: "event id"},
	{source: "s", id: "e\u0085", field: "event id"}, // A C1 control character.
	{source: "s", id: "\ufeffe", field: "event id"}, // A byte order mark.
	{source: strings.Repeat("s", 256), id: "e", field: "source"},
	{source: strings.Repeat("ж", 128), id: "e", field: "source"},
	{source: "s", id: strings.Repeat("e", 1025), field: "event id"},
	{source: "s", id: strings.Repeat("😀", 257), field: "event id"},
}

// Every function that takes a key rejects an invalid one. The error names the field, but does not quote the key.
func TestInvalidKeysAreRejectedBeforeAnySQL(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, trace := fixture.OpenTraced(t, fixture.DBOptions{})
		for _, key := range invalidKeys {
			result, err := idempotency.Do(db, key.source, key.id, nil, fixture.MustNotRun(t))
			found, lookupErr := idempotency.Lookup(t.Context(), db, key.source, key.id)
			if result != nil || found != nil {
				t.Errorf("%.20q: got a result, want only an error", key)
			}
			for _, err := range []error{err, lookupErr, idempotency.Forget(t.Context(), db, key.source, key.id)} {
				fixture.RequireError(t, err, idempotency.ErrInvalidKey)
				var keyErr *idempotency.InvalidKeyError
				isExplained := errors.As(err, &keyErr) && keyErr.Field == key.field && keyErr.Reason != ""
				if !isExplained || len(err.Error()) > 200 {
					t.Errorf("%.20q: got %#v, want the field %s", key, keyErr, key.field)
				}
			}
		}
		trace.AssertNoStatements(t)
	})
}

// Keys are compared byte for byte, without trimming, case folding or normalization. The longest keys fit even if they
// do not compress.
func TestKeysAreComparedByteForByte(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		keys := [][2]string{
			{"s", "e"}, {"S", "e"}, {"s", "E"}, {"s", "e "}, {"s", " e"}, {"s ", "e"}, {"se", "e"}, {"s", "ee"},
			{"s", "é"}, {"s", "e\u0301"}, {"s", "É"}, {"s", "ß"}, {"s", "ss"}, {"s", "ｅ"}, {"s", "\U0010ffff"},
			{"s", "\u00ad"}, {"s", "\u200b"}, // Collations ignore these characters.
			{"s", "'; DROP TABLE idempotency_keys; --"}, {"s", `\x65`}, {"s", "%"}, {"s", "?"}, {"s", "$1"}, {"s", "@name"}, {"s", "1"}, {"s", "01"},
			{strings.Repeat("s", 255), incompressible(1024)}, {strings.Repeat("s", 255), incompressible(1023)},
		}
		for _, key := range keys {
			for _, replayed := range []bool{false, true} {
				if result, err := idempotency.Do(db, key[0], key[1], nil, fixture.PlaceOrder("one")); err != nil || result.Replayed != replayed {
					t.Errorf("%q: got %+v, %v; want Replayed %t", key, result, err, replayed)
				}
			}
			if got := fixture.QueryValue[int](t, db, `SELECT count(*) FROM idempotency_keys WHERE source = ? AND event_id = ?`, key[0], key[1]); got != 1 {
				t.Errorf("%q: got %d rows, want 1", key, got)
			}
		}
		fixture.AssertOrderCount(t, db, "one", int64(len(keys)))
	})
}

// incompressible returns n bytes of text that PostgreSQL cannot compress.
func incompressible(n int) string {
	text := make([]byte, 0, n)
	for state := uint64(1); len(text) < n; {
		state = state*6364136223846793005 + 1442695040888963407
		text = append(text, byte(' '+1+(state>>33)%94))
	}
	return string(text)
}

// Every accepted key can be stored. Keys that cannot be stored, or are probably a mistake, are rejected.
func FuzzKey(f *testing.F) {
	for _, key := range invalidKeys {
		f.Add(key.source, key.id)
	}
	f.Add("s", "e")
	traces := map[*gorm.DB]*fixture.SQLTrace{}
	for _, view := range testdb.All(f) {
		db, trace := fixture.OpenTraced(view, fixture.DBOptions{})
		traces[db] = trace
	}
	f.Fuzz(func(t *testing.T, source, id string) {
		storable := func(text string, limit int) bool {
			return text != "" && len(text) <= limit && utf8.ValidString(text) && !regexp.MustCompile("[\\p{Cc}\ufeff]").MatchString(text)
		}
		for db, trace := range traces {
			trace.Drain()
			_, err := idempotency.Do(db, source, id, nil, fixture.NoopHandler)
			if storable(source, 255) && storable(id, 1024) {
				fixture.RequireNoError(t, err)
				continue
			}
			fixture.RequireError(t, err, idempotency.ErrInvalidKey)
			trace.AssertNoStatements(t)
		}
	})
}

// Lookup returns a key's row if it is committed, or was written by the handle's own transaction.
func TestLookupReturnsStoredKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		result, err := idempotency.Do(db, "s", "raw", []byte("x"), fixture.RespondRaw(418, map[string][]string{"A": {"b"}}, []byte(`{"b": 1,"a":2}`)))
		fixture.RequireNoError(t, err)
		key, err := idempotency.Lookup(t.Context(), db, "s", "raw")
		fixture.RequireNoError(t, err)
		header := strings.ReplaceAll(string(key.ResponseHeader), " ", "") // jsonb adds spaces.
		keyMatches := key.Source == "s" && key.EventID == "raw" && len(key.PayloadDigest) == 32
		responseMatches := *key.ResponseStatus == 418 && header == `{"A":["b"]}` && string(key.ResponseRaw) == `{"b": 1,"a":2}`
		timesMatch := key.ClaimedAt.Equal(result.ClaimedAt) && key.CompletedAt.Equal(result.ClaimedAt)
		if !keyMatches || !responseMatches || !timesMatch {
			t.Errorf("got %+v, want the key, response and claim time of the delivery", key)
		}
		_, err = idempotency.Do(db, "s", "claiming", nil, func(tx *gorm.DB) error {
			_, err := idempotency.Lookup(idempotency.WithoutScope(t.Context()), db, "s", "claiming")
			fixture.RequireError(t, err, idempotency.ErrKeyNotFound)
			key, err := idempotency.Lookup(t.Context(), tx, "s", "claiming")
			if err != nil {
				return err
			}
			if key.ResponseStatus != nil || key.ResponseHeader != nil || key.ResponseRaw != nil {
				t.Errorf("got %+v, want a row without a response", key)
			}
			return nil
		})
		fixture.RequireNoError(t, err)
	})
}

// After Forget, the next delivery is reprocessed. Forget runs in the handle's transaction, if it has one. A handler can
// forget another event, but not its own, through any handle.
func TestForgetAllowsReprocessing(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		ctx := t.Context()
		fixture.RequireError(t, idempotency.Forget(ctx, db, "s", "e"), idempotency.ErrKeyNotFound)
		fixture.RequireProcessed(t, db, "e")
		failure := errors.New("rollback")
		fixture.RequireError(t, db.Transaction(func(tx *gorm.DB) error {
			return errors.Join(idempotency.Forget(ctx, tx, "s", "e"), failure)
		}), failure)
		fixture.RequireReplay(t, db, "e")
		_, err := idempotency.Do(db, "s", "f", nil, func(tx *gorm.DB) error {
			inside := tx.Statement.Context
			fixture.RequireError(t, idempotency.Forget(ctx, tx, "s", "f"), idempotency.ErrReentrant)
			fixture.RequireError(t, idempotency.Forget(inside, db, "s", "f"), idempotency.ErrReentrant)
			return idempotency.Forget(inside, db, "s", "e")
		})
		fixture.RequireNoError(t, err)
		fixture.RequireProcessed(t, db, "e")
		fixture.AssertOrderCount(t, db, "e", 2)
	})
}

// Each function returns the error of a cancelled context, and does not report it as a missing key or a schema problem.
func TestKeyOperationsReturnContextError(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		_, err := idempotency.Lookup(ctx, db, "s", "e")
		for _, err := range []error{err, idempotency.Forget(ctx, db, "s", "e"), idempotency.CheckSchema(ctx, db)} {
			fixture.RequireError(t, err, context.Canceled)
			if errors.Is(err, idempotency.ErrKeyNotFound) || errors.Is(err, idempotency.ErrSchema) {
				t.Errorf("got %v, want neither ErrKeyNotFound nor ErrSchema", err)
			}
		}
	})
}
