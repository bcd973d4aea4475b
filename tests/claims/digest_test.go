package claims

import (
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"math/big"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// sumByLength is a custom digest function that treats payloads of the same length as equal.
func sumByLength(body []byte) [32]byte { return [32]byte{byte(len(body))} }

var lengthDigest = idempotency.Digest{Name: "length", Sum: sumByLength}

// The default digest compares every byte. JSONDigest ignores white space, member order, escapes and the given paths. A
// custom function defines its own equality.
func TestDigestDeterminesPayloadEquality(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: pluginConfig{Sources: sourceConfigs{
			"json":   {Digest: idempotency.JSONDigest()},
			"stripe": {Digest: idempotency.JSONDigest("/pending_webhooks", "/api_version", "/data/previous_attributes")},
			"reapit": {Digest: idempotency.JSONDigest("/attempts", "/items/0/try")},
			"length": {Digest: lengthDigest},
		}}})
		const event = `{"id":"evt_1","api_version":"2024-06-20","pending_webhooks":2,"data":{"amount":100,"previous_attributes":{"amount":90}}}`
		for i, test := range []struct{ first, second, duplicateFor string }{
			{first: event, second: event, duplicateFor: "raw json stripe reapit length"},
			{first: "", second: "", duplicateFor: "raw json stripe reapit length"},
			{first: `{"a":1,"b":2}`, second: `{"b":2,"a":1}`, duplicateFor: "json stripe reapit length"},
			{first: `{"a":1}`, second: " {\n\t\"a\" : 1 }\r\n", duplicateFor: "json stripe reapit"},
			{first: `{"a":"é/"}`, second: `{"\u0061":"\u00e9\/"}`, duplicateFor: "json stripe reapit"},
			{first: `[{"b":{"d":1,"c":2}}]`, second: `[{"b":{"c":2,"d":1}}]`, duplicateFor: "json stripe reapit length"},
			{first: `{"a":1}`, second: `{"a":1.0}`},
			{first: `9007199254740993`, second: `9007199254740992`, duplicateFor: "length"},
			{first: `{"a":1}`, second: `{"a":"1"}`},
			{first: `{"a":null}`, second: `{}`},
			{first: `[1,2]`, second: `[2,1]`, duplicateFor: "length"},
			{first: `{"a":1,"a":2}`, second: `{"a":2,"a":1}`, duplicateFor: "length"},
			{first: `{"a":1,"a":2}`, second: `{"a":2}`},
			{first: `a=1&b=2`, second: `b=2&a=1`, duplicateFor: "length"},
			{first: `"é"`, second: `"e\u0301"`},
			{first: `"\ud800"`, second: `"\ud801"`, duplicateFor: "length"},
			{first: event, second: strings.Replace(event, `webhooks":2`, `webhooks":1`, 1), duplicateFor: "stripe length"},
			{first: event, second: strings.Replace(event, `"amount":90`, `"amount":1`, 1), duplicateFor: "stripe"},
			{
				first:        event,
				second:       strings.NewReplacer(`100`, `999`, `webhooks":2`, `webhooks":1`).Replace(event),
				duplicateFor: "length",
			},
			{first: `{"id":1,"attempts":1}`, second: `{"id":1}`, duplicateFor: "reapit"},
			{first: `{"a":{"attempts":1}}`, second: `{"a":{"attempts":2}}`, duplicateFor: "length"},
			{
				first:        `{"items":[{"try":1},{"try":1}]}`,
				second:       `{"items":[{"try":2},{"try":1}]}`,
				duplicateFor: "reapit length",
			},
			{first: `{"items":[{"try":1},{"try":1}]}`, second: `{"items":[{"try":1},{"try":2}]}`, duplicateFor: "length"},
		} {
			for _, source := range []string{"raw", "json", "stripe", "reapit", "length"} {
				id := fmt.Sprint(i)
				_, err := idempotency.Do(db, source, id, []byte(test.first), fixture.NoopHandler)
				fixture.RequireNoError(t, err)
				result, err := idempotency.Do(db, source, id, []byte(test.second), fixture.MustNotRun(t))
				var want error
				if !strings.Contains(test.duplicateFor, source) {
					want = idempotency.ErrDigestMismatch
				}
				if !errors.Is(err, want) {
					t.Errorf("%s: %s after %s: got %+v, %v; want error %v", source, test.second, test.first, result, err, want)
				}
			}
		}
	})
}

// A stored digest is compared using the scheme that wrote it. Changing a source's digest therefore neither turns live
// keys into mismatches nor accepts changed payloads. The error names the event and the digest, but not the payload.
func TestChangingDigestKeepsExistingKeysValid(t *testing.T) {
	t.Parallel()
	sizeDigest := idempotency.Digest{Name: "size", Sum: sumByLength}
	testdb.Each(t, func(t *testing.T) {
		schemes := []idempotency.Digest{
			idempotency.SHA256(),
			idempotency.JSONDigest(),
			idempotency.JSONDigest("/b", "/a~1<", "/é"),
			lengthDigest,
			lengthDigest.WithQuery(),
			sizeDigest.WithQuery(),
		}
		// A custom digest stays known as long as any source uses it.
		known := sourceConfigs{"another": {Digest: lengthDigest}, "api": {Digest: sizeDigest.WithQuery()}}
		dsn := testdb.Of(t).DSN(t)
		var upgrades []*gorm.DB
		for _, after := range schemes {
			upgrades = append(upgrades, fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, Config: pluginConfig{Digest: after, Sources: known}}))
		}
		for from, before := range schemes {
			old := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, Config: pluginConfig{Digest: before}})
			for to, after := range schemes {
				upgraded := upgrades[to]
				id := fmt.Sprint(from, to)
				claimed, err := idempotency.Do(old, "s", id, []byte(`{"a":1}`), fixture.NoopHandler)
				fixture.RequireNoError(t, err)
				_, err = idempotency.Do(upgraded, "s", id, []byte(`{"a":1}`), fixture.MustNotRun(t))
				fixture.RequireNoError(t, err)
				_, err = idempotency.Do(upgraded, "s", id, []byte(`{"a":"`+fixture.Secret+`"}`), fixture.MustNotRun(t))
				var mismatch *idempotency.DigestMismatchError
				want := idempotency.DigestMismatchError{
					Source:    "s",
					EventID:   id,
					Scheme:    before.Name,
					ClaimedAt: claimed.ClaimedAt,
				}
				isMismatch := errors.As(err, &mismatch) && *mismatch == want
				if !isMismatch || !strings.Contains(err.Error(), "SourceConfig.Digest") || strings.Contains(err.Error(), fixture.Secret) {
					t.Errorf("%s to %s: got %v, want %+v with advice and without the payload", before.Name, after.Name, err, want)
				}
			}
		}
	})
}

// A row with an unknown digest scheme is replayed, and one warning names the scheme.
func TestUnknownDigestIsReplayedWithOneWarning(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		old := fixture.OpenDB(t, fixture.DBOptions{
			DSN:    dsn,
			Config: idempotency.Config{Digest: idempotency.Digest{Name: "forgotten%d", Sum: sumByLength}},
		})
		logs := &fixture.LogRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, GORM: gorm.Config{Logger: logs}})
		for _, id := range []string{"a", "b"} {
			fixture.RequireProcessed(t, old, id)
			fixture.RequireReplay(t, db, id)
		}
		if lines := logs.LinesAt("warn", "error"); len(lines) != 1 || !strings.Contains(lines[0], `"forgotten%d"`) {
			t.Errorf("got log %q, want one warning that names the digest", lines)
		}
	})
}

// The stored format must stay stable across releases: 32 bytes for SHA256, and the name, a colon and 32 bytes for any
// other digest.
func TestStoredDigest(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: pluginConfig{Sources: sourceConfigs{"json": {Digest: idempotency.JSONDigest("/b", "/a", "/b")}}}})
		sum := sha256.Sum256([]byte(`{"c":1}`))
		for source, want := range map[string]string{"raw": string(sum[:]), "json": `json["/a","/b"]:` + string(sum[:])} {
			_, err := idempotency.Do(db, source, "e", []byte(`{"c":1}`), fixture.NoopHandler)
			fixture.RequireNoError(t, err)
			key, err := idempotency.Lookup(t.Context(), db, source, "e")
			if err != nil || string(key.PayloadDigest) != want {
				t.Errorf("%s: got %+v, %v; want %q", source, key, err, want)
			}
		}
	})
}

func TestStoredDigestWithQuery(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: pluginConfig{Sources: sourceConfigs{
			"json": {Digest: idempotency.JSONDigest().WithQuery()},
			"zero": {Digest: idempotency.Digest{}.WithQuery()},
		}}})
		bodySum := sha256.Sum256([]byte(`{"c":1}`))
		sum := sha256.Sum256(append([]byte("a=1"), bodySum[:]...))
		for source, name := range map[string]string{"json": "query+json[]", "zero": "query+sha256"} {
			_, err := idempotency.Do(db, source, "e", []byte("a=1\n"+`{"c":1}`), fixture.NoopHandler)
			fixture.RequireNoError(t, err)
			key, err := idempotency.Lookup(t.Context(), db, source, "e")
			if want := name + ":" + string(sum[:]); err != nil || string(key.PayloadDigest) != want {
				t.Errorf("%s: got %+v, %v; want %q", source, key, err, want)
			}
		}
	})
}

func TestInvalidDigestWithQueryIsRejected(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for reason, digest := range map[string]idempotency.Digest{
			"sent_at":         idempotency.JSONDigest("sent_at").WithQuery(),
			"no Sum function": idempotency.Digest{Name: "mine"}.WithQuery(),
		} {
			useErr := fixture.OpenOffline(t).Use(idempotency.New(pluginConfig{Digest: digest}))
			_, callErr := idempotency.Do(db, "s", "e", nil, fixture.MustNotRun(t), idempotency.WithDigest(digest))
			for _, err := range []error{useErr, callErr} {
				var configErr *idempotency.ConfigError
				if !errors.As(err, &configErr) || !strings.Contains(configErr.Reason, reason) {
					t.Errorf("got %v, want a ConfigError that mentions %q", err, reason)
				}
			}
		}
	})
}

// Different encodings of one JSON value have the same digest, and different values have different digests.
func FuzzJSONDigest(f *testing.F) {
	for _, body := range []string{
		`{"b":[1,{"d":2,"c":3}],"a":"x"}`, `[1.0,1e0,1]`, `"\u0000"`, `9007199254740993`, `"\ud800"`, "\"\xff\"", `-0`, `1E400`, ` null `, "not json", "",
		strings.Repeat("[", 600) + strings.Repeat("]", 600),
	} {
		f.Add([]byte(body), int64(7))
	}
	digest := idempotency.JSONDigest("/ignored", "/ignored/deeper")
	f.Fuzz(func(t *testing.T, body []byte, n int64) {
		digest.Sum(body)
		// Continue only with input that certainly has a canonical form: shallow, valid UTF-8, without escapes (which
		// could be half of a surrogate pair) and without objects (whose names could repeat).
		text := string(body)
		isValid := json.Valid(body) && strings.ToValidUTF8(text, "") == text
		isSimple := !strings.ContainsAny(text, `\{`) && strings.Count(text, "[") <= 500
		if !isValid || !isSimple {
			return
		}
		next := new(big.Int).Add(big.NewInt(n), big.NewInt(1))
		value := digest.Sum(fmt.Appendf(nil, `{"a":%s,"b":%d,"ignored":1}`, body, n))
		if value != digest.Sum(fmt.Appendf(nil, "\n{ \"b\" :\t%d , \"ignored\":%s, \"\\u0061\":\r%s }", n, body, body)) {
			t.Errorf("got different digests for two encodings of %q, want the same", body)
		}
		for _, another := range []string{`{"a":%s,"b":%s}`, `{"b":%s,"a":%s}`, `{"a":[%s],"b":%s}`, `[%s,%s]`} {
			if value == digest.Sum(fmt.Appendf(nil, another, body, next)) {
				t.Errorf("got the same digest for %s with %q, want a different one", another, body)
			}
		}
	})
}

// The time and the signature of a form change in each delivery. JSONDigest cannot ignore those fields, and the error must say so.
func TestFormWithChangingFields(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Digest: idempotency.JSONDigest("/time", "/sign")}})
		_, err := idempotency.Do(db, "s", "e", []byte("trade=7&time=1&sign=a"), fixture.NoopHandler)
		fixture.RequireNoError(t, err)
		_, err = idempotency.Do(db, "s", "e", []byte("trade=7&time=2&sign=b"), fixture.MustNotRun(t))
		fixture.RequireError(t, err, idempotency.ErrDigestMismatch)
		for _, advice := range []string{"leave them out of the payload", "JSONDigest (only for JSON)"} {
			if !strings.Contains(err.Error(), advice) {
				t.Errorf("got %q, want the advice %q", err, advice)
			}
		}
	})
}
