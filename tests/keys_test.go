package tests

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
)

// invalidKeys are keys that no table can hold, or that are a slip. The limits are in bytes, whatever compresses well.
var invalidKeys = []struct{ source, id, field string }{
	{source: "", id: "e", field: "source"},
	{source: "s", id: "", field: "event id"},
	{source: "s\x00", id: "e", field: "source"},
	{source: "\xff", id: "e", field: "source"},
	{source: "s\r\n", id: "e", field: "source"},
	{source: "s", id: "\xed\xa0\x80", field: "event id"}, // a surrogate in UTF-8
	{source: "s", id: "\xc0\x80", field: "event id"},     // an overlong NUL
	{source: "s", id: "e\t1", field: "event id"},
	{source: "s", id: "e\u0085", field: "event id"}, // a C1 control
	{source: "s", id: "\ufeffe", field: "event id"}, // a byte-order mark
	{source: strings.Repeat("s", 256), id: "e", field: "source"},
	{source: strings.Repeat("ж", 128), id: "e", field: "source"},
	{source: "s", id: strings.Repeat("e", 1025), field: "event id"},
	{source: "s", id: strings.Repeat("😀", 257), field: "event id"},
}

// Every function that takes a key refuses a bad one, and says no more of it than which field it is.
func TestInvalidKeysAreRejectedBeforeAnySQL(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, trace := openTraced(t, dbOptions{})
		for _, key := range invalidKeys {
			result, err := idempotency.Do(db, key.source, key.id, nil, mustNotRun(t))
			found, errOfLookup := idempotency.Lookup(t.Context(), db, key.source, key.id)
			if result != nil || found != nil {
				t.Errorf("%.20q: a result beside the error", key)
			}
			for _, err := range []error{err, errOfLookup, idempotency.Forget(t.Context(), db, key.source, key.id)} {
				requireError(t, err, idempotency.ErrInvalidKey)
				var keyErr *idempotency.InvalidKeyError
				if !errors.As(err, &keyErr) || keyErr.Field != key.field || keyErr.Reason == "" || len(err.Error()) > 200 {
					t.Errorf("%.20q: got %#v, want the field %s", key, keyErr, key.field)
				}
			}
		}
		trace.assertNoStatements(t)
	})
}

// Keys are equal when their bytes are. Nothing is trimmed, folded or normalised, and the longest keys fit, however
// badly they compress.
func TestKeysAreComparedByteForByte(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		keys := [][2]string{
			{"s", "e"}, {"S", "e"}, {"s", "E"}, {"s", "e "}, {"s", " e"}, {"s ", "e"}, {"se", "e"}, {"s", "ee"},
			{"s", "é"}, {"s", "e\u0301"}, {"s", "É"}, {"s", "ß"}, {"s", "ss"}, {"s", "ｅ"}, {"s", "\U0010ffff"},
			{"s", "\u00ad"}, {"s", "\u200b"}, // which collations ignore
			{"s", "'; DROP TABLE idempotency_keys; --"}, {"s", `\x65`}, {"s", "%"}, {"s", "?"}, {"s", "$1"}, {"s", "@name"}, {"s", "1"}, {"s", "01"},
			{strings.Repeat("s", 255), incompressible(1024)}, {strings.Repeat("s", 255), incompressible(1023)},
		}
		for _, key := range keys {
			for _, replayed := range []bool{false, true} {
				if result, err := idempotency.Do(db, key[0], key[1], nil, placeOrder("one")); err != nil || result.Replayed != replayed {
					t.Errorf("%q: got %+v, %v", key, result, err)
				}
			}
			if got := queryValue[int](t, db, `SELECT count(*) FROM idempotency_keys WHERE source = ? AND event_id = ?`, key[0], key[1]); got != 1 {
				t.Errorf("%q is stored as another key", key)
			}
		}
		assertOrderCount(t, db, "one", int64(len(keys)))
	})
}

// incompressible is a text of n bytes that PostgreSQL cannot compress.
func incompressible(n int) string {
	text := make([]byte, 0, n)
	for state := uint64(1); len(text) < n; {
		state = state*6364136223846793005 + 1442695040888963407
		text = append(text, byte(' '+1+(state>>33)%94))
	}
	return string(text)
}

// What is accepted as a key can be stored, and what cannot be stored, or is a slip, is not accepted.
func FuzzKey(f *testing.F) {
	for _, key := range invalidKeys {
		f.Add(key.source, key.id)
	}
	f.Add("s", "e")
	traces := map[*gorm.DB]*sqlTrace{}
	for _, view := range testdb.All(f) {
		db, trace := openTraced(view, dbOptions{})
		traces[db] = trace
	}
	f.Fuzz(func(t *testing.T, source, id string) {
		storable := func(text string, limit int) bool {
			return text != "" && len(text) <= limit && utf8.ValidString(text) && !regexp.MustCompile("[\\p{Cc}\ufeff]").MatchString(text)
		}
		for db, trace := range traces {
			trace.drain()
			_, err := idempotency.Do(db, source, id, nil, noopHandler)
			if storable(source, 255) && storable(id, 1024) {
				requireNoError(t, err)
				continue
			}
			requireError(t, err, idempotency.ErrInvalidKey)
			trace.assertNoStatements(t)
		}
	})
}

// Lookup gives the row of a key, committed or in the handle's own transaction.
func TestLookupReturnsStoredKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		result, err := idempotency.Do(db, "s", "raw", []byte("x"), respondRaw(418, map[string][]string{"A": {"b"}}, []byte(`{"b": 1,"a":2}`)))
		requireNoError(t, err)
		key, err := idempotency.Lookup(t.Context(), db, "s", "raw")
		requireNoError(t, err)
		header := strings.ReplaceAll(string(key.ResponseHeader), " ", "") // jsonb adds spaces.
		if key.Source != "s" || key.EventID != "raw" || *key.ResponseStatus != 418 || header != `{"A":["b"]}` ||
			string(key.ResponseRaw) != `{"b": 1,"a":2}` || len(key.PayloadDigest) != 32 ||
			!key.ClaimedAt.Equal(result.ClaimedAt) || !key.CompletedAt.Equal(result.ClaimedAt) {
			t.Errorf("got %+v", key)
		}
		_, err = idempotency.Do(db, "s", "claiming", nil, func(tx *gorm.DB) error {
			_, err := idempotency.Lookup(idempotency.WithoutScope(t.Context()), db, "s", "claiming")
			requireError(t, err, idempotency.ErrKeyNotFound)
			key, err := idempotency.Lookup(t.Context(), tx, "s", "claiming")
			if err == nil && (key.ResponseStatus != nil || key.ResponseHeader != nil || key.ResponseRaw != nil) {
				t.Errorf("got %+v, want a row without an answer", key)
			}
			return err
		})
		requireNoError(t, err)
	})
}

// Forget lets the next delivery take effect again, in the handle's transaction if it is in one. A handler may forget
// another event, but not the one that it is working on, by whatever handle.
func TestForgetAllowsReprocessing(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		ctx := t.Context()
		requireError(t, idempotency.Forget(ctx, db, "s", "e"), idempotency.ErrKeyNotFound)
		requireProcessed(t, db, "e")
		failure := errors.New("undone")
		requireError(t, db.Transaction(func(tx *gorm.DB) error { return errors.Join(idempotency.Forget(ctx, tx, "s", "e"), failure) }), failure)
		requireReplay(t, db, "e")
		_, err := idempotency.Do(db, "s", "f", nil, func(tx *gorm.DB) error {
			inside := tx.Statement.Context
			requireError(t, idempotency.Forget(ctx, tx, "s", "f"), idempotency.ErrReentrant)
			requireError(t, idempotency.Forget(inside, db, "s", "f"), idempotency.ErrReentrant)
			return idempotency.Forget(inside, db, "s", "e")
		})
		requireNoError(t, err)
		requireProcessed(t, db, "e")
		assertOrderCount(t, db, "e", 2)
	})
}

// An ended context is the error of everything that takes one, and says nothing of the key or the table.
func TestKeyOperationsReturnContextError(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		_, err := idempotency.Lookup(ctx, db, "s", "e")
		for _, err := range []error{err, idempotency.Forget(ctx, db, "s", "e"), idempotency.CheckSchema(ctx, db)} {
			requireError(t, err, context.Canceled)
			if errors.Is(err, idempotency.ErrKeyNotFound) || errors.Is(err, idempotency.ErrSchema) {
				t.Errorf("%v claims to know", err)
			}
		}
	})
}
