package tickets_test

import (
	"html"
	"net/http"
	"regexp"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
	"github.com/gorm-idempotency/idempotency/tickets"
)

var (
	eventLink = regexp.MustCompile(`<td class="id"><a href="([^"]*)"`)
	olderLink = regexp.MustCompile(`<a class="older" href="([^"]*)"`)
)

func execSQL(t *testing.T, db *gorm.DB, statement string) {
	t.Helper()
	if err := db.Exec(statement).Error; err != nil {
		t.Fatal(err)
	}
}

// countPagedEvents follows the links to older pages, and fails if an event appears twice.
func countPagedEvents(t *testing.T, h http.Handler, target string) int {
	t.Helper()
	seen := make(map[string]bool)
	for {
		status, _, body := get(t, h, target)
		if status != http.StatusOK {
			t.Fatalf("%s: got status %d, want 200", target, status)
		}
		for _, link := range eventLink.FindAllStringSubmatch(body, -1) {
			if seen[link[1]] {
				t.Fatalf("%s: %s appears twice", target, link[1])
			}
			seen[link[1]] = true
		}
		older := olderLink.FindStringSubmatch(body)
		if older == nil {
			return len(seen)
		}
		target = "/" + html.UnescapeString(older[1])
	}
}

func TestCommittedEventIsNotShownInFlight(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		mismatch := testsql.Failure{Source: "stripe", EventID: "evt_1", Last: time.Now(), Reason: "event id reused with another payload"}
		execSQL(t, db, testsql.InsertFailures(t, mismatch))
		for _, target := range []string{"/?failed=on&id=evt_1", "/?id=twice&source=stripe", "/?id=twice&before=2020-01-01T00:00:00Z"} {
			status, _, body := get(t, tickets.Handler(db), target)
			if status != http.StatusOK || strings.Contains(body, ">in flight<") {
				t.Errorf("%s: got status %d, want 200 and no event in flight:\n%s", target, status, body)
			}
		}
	})
}

func TestChartIgnoresSessionTimeZone(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		pool, err := db.DB()
		if err != nil {
			t.Fatal(err)
		}
		pool.SetMaxOpenConns(1)
		execSQL(t, db, map[string]string{"postgres": "SET TIME ZONE 'Asia/Kolkata'", "mysql": "SET time_zone = '+05:30'"}[testdb.Of(t).Name])
		_, _, body := get(t, tickets.Handler(db), "/")
		if !strings.Contains(body, `<rect class="c0"`) {
			t.Error("the chart has no bars")
		}
	}, testdb.Server)
}
