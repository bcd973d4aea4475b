package tickets_test

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
	"github.com/gorm-idempotency/idempotency/tickets"
)

// longAgo is a fixed time, for exact output.
var longAgo = time.Date(2026, time.January, 2, 3, 4, 5, 0, time.UTC)

// seededDSN creates a database with events that include HTML markup.
func seededDSN(t *testing.T) string {
	t.Helper()
	now := time.Now()
	keys := testsql.InsertKeys(t,
		testsql.Key{Source: "stripe", EventID: "evt_1", ClaimedAt: now.Add(-time.Hour), Status: 200, Body: `{"order":1}`},
		testsql.Key{
			Source: "<i>shop</i>", EventID: "<script>document.title = 1</script>", ClaimedAt: now,
			Status: 409, Header: `{"X-Note": ["<b>note</b>"]}`, Body: `<img src=x onerror="document.title = 1">`,
		},
		testsql.Key{Source: "shop", EventID: "binary", ClaimedAt: now.AddDate(0, 0, -40), Status: 200, Body: "\xff\x00"},
		testsql.Key{Source: "shop", EventID: "twice", ClaimedAt: longAgo},
		testsql.Key{Source: "github", EventID: "twice", ClaimedAt: now, Incomplete: true},
	)
	failure := testsql.Failure{Source: "github", EventID: "lost-1", Times: 3, First: longAgo, Last: now, Reason: "<u>no customer</u>"}
	dsn := testdb.Of(t).DSN(t)
	testsql.Exec(t, dsn, keys+testsql.InsertFailures(t, failure))
	return dsn
}

func open(t *testing.T) *gorm.DB {
	t.Helper()
	return testsql.Open(t, seededDSN(t))
}

func get(t *testing.T, h http.Handler, target string) (int, http.Header, string) {
	t.Helper()
	w := httptest.NewRecorder()
	h.ServeHTTP(w, httptest.NewRequest(http.MethodGet, target, nil))
	_, body, _ := strings.Cut(w.Body.String(), "</style>")
	return w.Code, w.Header(), body
}

// withFrozenClock runs test with a page whose searches always reach the oldest key. A search stops early if one of its
// queries is slow, but the clock of a synctest bubble does not advance during network I/O.
//
// The test must not be parallel: concurrent DNS lookups share channels, which cannot cross the bubble.
func withFrozenClock(t *testing.T, dsn string, test func(t *testing.T, h http.Handler)) {
	t.Helper()
	now := time.Now().Round(0)
	synctest.Test(t, func(t *testing.T) {
		time.Sleep(time.Until(now)) // The bubble's clock starts in 2000, and must match the server's.

		// Connections have timers, so the bubble needs its own pool.
		test(t, tickets.Handler(testsql.Open(t, dsn)))
	})
}

// A partial ID is enough to find an event and its outcome.
func TestPage(t *testing.T) {
	testdb.Each(t, func(t *testing.T) {
		dsn := seededDSN(t)
		testsql.HoldKey(t, dsn, "stripe", "held-1")
		held := map[string][]string{
			"postgres": {"In flight.", "Held by", "backend "},
			"mysql":    {"In flight.", "Held by", "transaction"},
			"sqlite":   {"No events match this ID.", "cannot show events that are in flight"},
		}[testdb.Of(t).Name]
		script := "/?id=" + url.QueryEscape("<script>document.title = 1</script>")
		withFrozenClock(t, dsn, func(t *testing.T, h http.Handler) {
			for target, want := range map[string][]string{
				"/":                               {"3 events in the last 24 hours", "per hour (UTC)", "<rect ", "lost-1", "evt_1", `409 &lt;img`, "about 5 keys"},
				"/any/path?id=evt_1":              {"<h2 class=\"eventid\"><bdi>evt_1<", "Processed</strong> 1 hour ago", "&#34;order&#34;: 1"},
				"/?id=t_1":                        {"?event=evt_1&amp;source=stripe"},
				"/?id=lost-1":                     {"has not been processed", "<dd>3</dd>", "2026-01-02 03:04:05 UTC", "&lt;u&gt;no customer"},
				"/?id=held-1":                     held,
				"/?event=held-1&source=stripe":    held[1:],
				"/?id=%3Cscript":                  {"&lt;script&gt;document.title", "&lt;img src=x", "&lt;i&gt;shop"},
				script:                            {"&lt;script&gt;document.title", "&lt;b&gt;note&lt;/b&gt;", "&lt;img src=x", "&lt;i&gt;shop"},
				"/?id=twice":                      {"?event=twice&amp;source=shop", "?event=twice&amp;source=github", "incomplete"},
				"/?event=binary&source=shop":      {"body is binary"},
				"/?event=twice&source=github":     {"writes may be missing"},
				"/?event=gone&source=shop":        {"Not found.", `href="?id=gone"`},
				"/?event=a%00%0A%FFb&source=shop": {"Not found."},
				"/?id=nothing":                    {"No events match this ID."},
				"/?source=shop":                   {"binary", "twice"},
				"/?source=shop&before=2026-02-01T00:00:00Z": {"twice"},
				"/?failed":             {"lost-1"},
				"/?failed&source=shop": {"No unresolved failures match"},
			} {
				status, _, body := get(t, h, target)
				if status != http.StatusOK {
					t.Errorf("%s: got status %d, want 200", target, status)
				}
				for _, part := range want {
					if !strings.Contains(body, part) {
						t.Errorf("%s: got a page without %q:\n%s", target, part, body)
					}
				}
				if strings.Contains(body, "<script") || strings.Contains(body, "<img") {
					t.Errorf("%s: got unescaped markup:\n%s", target, body)
				}
			}
		})
	})
}

// A recorded digest mismatch shows that an event was processed, even after its key has been deleted.
func TestPageAfterKeyIsDeleted(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		mismatch := testsql.Failure{Source: "stripe", EventID: "swept", Last: time.Now(), Reason: "event id reused with another payload"}
		execSQL(t, db, testsql.InsertFailures(t, mismatch))
		_, _, body := get(t, tickets.Handler(db), "/?event=swept&source=stripe")
		for _, want := range []string{"An earlier payload was processed, and its key has been deleted", "event ID reused with a different payload"} {
			if !strings.Contains(body, want) {
				t.Errorf("got a page without %q:\n%s", want, body)
			}
		}
	})
}

func TestPageWithoutFailuresTable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		execSQL(t, db, "DROP TABLE idempotency_keys_failures")
		h := tickets.Handler(db.Session(&gorm.Session{Logger: logger.Discard}))
		for _, target := range []string{"/?failed", "/?id=gone", "/?event=gone&source=shop"} {
			_, _, body := get(t, h, target)
			if want := "the failures table is missing"; !strings.Contains(body, want) {
				t.Errorf("%s: got a page without %q:\n%s", target, want, body)
			}
		}
	})
}

// The web UI loads no resources, rejects POST, and reports a failure without the text of the error.
func TestPageOnlyReads(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		h := tickets.Handler(db)
		_, header, _ := get(t, h, "/")
		policy := header.Get("Content-Security-Policy")
		if !strings.Contains(policy, "default-src 'none'") || strings.Contains(policy, "script") {
			t.Errorf("got policy %q, want one that allows no resources or scripts", policy)
		}
		w := httptest.NewRecorder()
		h.ServeHTTP(w, httptest.NewRequest(http.MethodPost, "/", io.NopCloser(strings.NewReader("id=x"))))
		if w.Code != http.StatusMethodNotAllowed {
			t.Errorf("POST: got status %d, want 405", w.Code)
		}
		quiet := db.Session(&gorm.Session{Logger: db.Logger.LogMode(logger.Silent)})
		if err := quiet.Exec("ALTER TABLE idempotency_keys RENAME TO gone").Error; err != nil {
			t.Fatal(err)
		}
		status, _, body := get(t, tickets.Handler(quiet), "/")
		if status != http.StatusInternalServerError || !strings.Contains(body, "idempotency migrate up") {
			t.Errorf("without a table: got status %d, want 500 and a hint to migrate:\n%s", status, body)
		}
		ended, cancel := context.WithCancel(t.Context())
		cancel()
		w = httptest.NewRecorder()
		tickets.Handler(quiet).ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/", nil).WithContext(ended))
		if w.Code != http.StatusInternalServerError || strings.Contains(w.Body.String(), "canceled") {
			t.Errorf("without a database: got status %d, want 500 without the error's text:\n%s", w.Code, w.Body)
		}
	})
}
