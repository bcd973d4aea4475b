//go:build exhaustive

package main

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

// A sample of the table would miss the only key with a longer retention.
func TestRetainAsksIfItShortensTheRetentionOfAnyKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		var filler []testsql.Key
		for n := range 12_000 {
			id := fmt.Sprintf("%05d%s", n, strings.Repeat("x", 800))
			filler = append(filler, testsql.Key{Source: "adyen", EventID: id, Digest: emptyObjectDigest, ClaimedAt: daysAgo(1), Retention: 3 * day})
		}
		for batch := range slices.Chunk(filler, 1000) {
			testsql.Exec(t, dsn, testsql.InsertKeys(t, batch...))
		}
		asks := step{args: "retain --source adyen --retention 3d", status: exitFailed, want: "nothing was changed|a retention of 30d, but you specified 3d"}
		testsql.Exec(t, dsn, adyenKey(t, "10500", 10, 30))
		runSteps(t, dsn, []step{asks, asks, asks})
	})
}
