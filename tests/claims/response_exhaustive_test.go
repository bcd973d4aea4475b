//go:build exhaustive

package claims

import (
	"bytes"
	"fmt"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// A large response is either replayed exactly, or rejected before anything is written. A stored response is replayed
// regardless of the current limit.
//
// This test is not parallel. With the race detector, its largest body can pause the whole process for several seconds,
// which would use up the deadlines of other tests.
func TestResponseSizeLimit(t *testing.T) {
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		limited := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		unlimited := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, Config: idempotency.Config{MaxResponseBytes: -1}})
		// MariaDB's max_allowed_packet is 16 MiB by default.
		large := fixture.PerDatabase[int]{Postgres: 64 << 20, MySQL: 8 << 20, SQLite: 64 << 20}.Of(t)
		for _, test := range []struct {
			db   *gorm.DB
			size int
			want error
		}{
			{db: limited, size: 1 << 20},
			{db: limited, size: 1<<20 + 1, want: idempotency.ErrResponseTooLarge},
			{db: unlimited, size: large},
			{db: unlimited, size: 300 << 20, want: idempotency.ErrResponseTooLarge},
		} {
			id := fmt.Sprint(test.size)
			body := bytes.Repeat([]byte{0x5c}, test.size)
			_, err := idempotency.Do(test.db, "s", id, nil, fixture.RespondRaw(200, nil, body))
			fixture.RequireError(t, err, test.want)
			if err != nil {
				fixture.AssertNoKey(t, test.db, "s", id)
			} else if replay := fixture.RequireReplay(t, limited, id); !bytes.Equal(replay.Body, body) {
				t.Errorf("got a different body of %d bytes, want the original %s bytes", len(replay.Body), id)
			}
		}
		nameOnly := map[string][]string{strings.Repeat("A", 1<<20+1): nil}
		_, err := idempotency.Do(limited, "s", "header", nil, fixture.RespondRaw(200, nameOnly, nil))
		fixture.AssertError(t, err, idempotency.ErrResponseTooLarge)
	})
}
