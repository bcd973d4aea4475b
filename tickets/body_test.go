package tickets_test

import (
	"net/http"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
	"github.com/gorm-idempotency/idempotency/tickets"
)

// An API that echoes a client's metadata can store deeply nested JSON.
func TestPageShowsNestedJSONInFull(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		nested := strings.Repeat("[", 9990) + "4711" + strings.Repeat("]", 9990)
		execSQL(t, db, testsql.InsertKeys(t,
			testsql.Key{Source: "api", EventID: "nested", ClaimedAt: longAgo, Status: 200, Body: nested},
			testsql.Key{Source: "api", EventID: "long", ClaimedAt: longAgo, Status: 200, Body: strings.Repeat("1", 64<<10+5)},
		))
		status, _, page := get(t, tickets.Handler(db), "/?source=api&event=nested")
		if status != http.StatusOK || len(page) > 2*len(nested) || !strings.Contains(page, "[4711]") || strings.Contains(page, "truncated") {
			t.Errorf("got status %d and %d bytes, want the whole body in at most %d", status, len(page), 2*len(nested))
		}
		if _, _, page := get(t, tickets.Handler(db), "/?source=api&event=long"); !strings.Contains(page, "5 bytes not shown") {
			t.Error("got a page without the number of omitted bytes")
		}
	})
}

func TestListPreviewsTextInAnyScript(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		execSQL(t, db, testsql.InsertKeys(t,
			testsql.Key{Source: "api", EventID: "short", ClaimedAt: longAgo, Status: 200, Body: "Принято"},
			testsql.Key{Source: "api", EventID: "cut in a character", ClaimedAt: longAgo, Status: 200, Body: "é" + strings.Repeat("受理", 100)},
			testsql.Key{Source: "api", EventID: "binary", ClaimedAt: longAgo, Status: 200, Body: "\x1f\x8b\x08compressed"},
		))
		newTab(t, tickets.Handler(db)).open("?source=api").shows("200 Принято", "200 é受理").lacks("compressed", "\uFFFD")
	})
}
