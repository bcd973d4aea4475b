package webhook_test

import (
	"bytes"
	"database/sql"
	"net/http"
	"net/url"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// newEmoji is new in Unicode 16, so strconv.Quote escapes it up to Go 1.26, and not from Go 1.27.
const newEmoji = "\U0001fae9"

// apiOf returns an API whose requests belong to owner, and whose handler counts its runs.
func apiOf(db *gorm.DB, owner string, runs *int) http.Handler {
	middleware := webhook.IdempotencyKey(db, func(*http.Request) string { return owner })
	return middleware(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { *runs++ }))
}

func TestOwnerIsStoredAsInUnicode15(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		for owner, id := range map[string]string{
			"zoë 😀":        `POST / "zoë 😀" k1`,
			"a\"\\\n\xff":  `POST / "a\"\\\n\xff" k1`,
			"\u20c1":       `POST / "\u20c1" k1`,
			newEmoji:       `POST / "\U0001fae9" k1`,
			`\U0001fae9`:   `POST / "\\U0001fae9" k1`,
			"ë" + newEmoji: `POST / "ë\U0001fae9" k1`,
		} {
			runs := 0
			w := send(apiOf(db, owner, &runs), http.MethodPost, "/", "", "Idempotency-Key", "k1")
			if w.Code != http.StatusOK || runs != 1 {
				t.Errorf("owner %+q: got status %d after %d runs, want 200 after 1", owner, w.Code, runs)
			}
			if _, err := idempotency.Lookup(t.Context(), db, "http", id); err != nil {
				t.Errorf("owner %+q: looking up %s: %v", owner, id, err)
			}
		}
	})
}

func TestKeyOfAnOwnerIsReplayedWhicheverGoStoredIt(t *testing.T) {
	t.Parallel()
	const escaped, unescaped = `POST / "\U0001fae9" `, `POST / "` + newEmoji + `" `
	testdb.Each(t, func(t *testing.T) {
		// At REPEATABLE READ, MySQL looks the earlier IDs up before the claim.
		for _, level := range []sql.IsolationLevel{sql.LevelReadCommitted, sql.LevelRepeatableRead} {
			db := openWith(t, idempotency.Config{Isolation: level})
			for header, id := range map[string]string{
				`k1`:   escaped + `k1`,
				`"k2"`: escaped + `k2`,
				`"k3"`: escaped + `"k3"`,
				`k4`:   unescaped + `k4`,
				`"k5"`: unescaped + `k5`,
				`"k6"`: unescaped + `"k6"`,
			} {
				_, err := idempotency.Do(db, "http", id, []byte("\n"), func(tx *gorm.DB) error {
					return idempotency.Respond(tx, http.StatusCreated, "stored")
				})
				if err != nil {
					t.Fatal(err)
				}
				runs := 0
				w := send(apiOf(db, newEmoji, &runs), http.MethodPost, "/", "", "Idempotency-Key", header)
				if w.Code != http.StatusCreated || runs != 0 {
					t.Errorf("%v, stored as %s: got status %d after %d runs, want a replay of 201", level, id, w.Code, runs)
				}
			}
		}
	})
}

func TestQueryDigestIsNamedAsInUnicode15(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		sender := webhook.Sender{
			Source:        "sms",
			RequestID:     webhook.QueryID("id"),
			VerifyRequest: func(*http.Request, []byte) error { return nil },
			Ignore:        []string{"/ë", "/" + newEmoji},
			Keep:          []string{"?id", "?" + newEmoji},
		}
		event := webhook.Event{ID: "1", URL: &url.URL{RawQuery: "id=1"}}
		if _, err := webhook.Process(db, sender, event, func(*gorm.DB) error { return nil }); err != nil {
			t.Fatal(err)
		}
		key, err := idempotency.Lookup(t.Context(), db, "sms", "1")
		if err != nil {
			t.Fatal(err)
		}
		if want := `url-query["/ë" "/\U0001fae9"] of ["id" "\U0001fae9"]:`; !bytes.HasPrefix(key.PayloadDigest, []byte(want)) {
			t.Errorf("got the digest %+q, want the prefix %s", key.PayloadDigest, want)
		}
	})
}
