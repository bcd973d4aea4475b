//go:build exhaustive

package tests

import (
	"bytes"
	"fmt"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// A large response is either replayed exactly, or rejected before anything is written. A stored response is replayed
// regardless of the current limit.
//
// This test is not parallel. With the race detector, its largest body can pause the whole process for several seconds,
// which would use up the deadlines of other tests.
func TestResponseSizeLimit(t *testing.T) {
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		limited := openDB(t, dbOptions{dsn: dsn})
		unlimited := openDB(t, dbOptions{dsn: dsn, config: idempotency.Config{MaxResponseBytes: -1}})
		// MariaDB's max_allowed_packet is 16 MiB by default.
		large := perDatabase[int]{postgres: 64 << 20, mysql: 8 << 20, sqlite: 64 << 20}.of(t)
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
			_, err := idempotency.Do(test.db, "s", id, nil, respondRaw(200, nil, body))
			requireError(t, err, test.want)
			if err != nil {
				assertNoKey(t, test.db, "s", id)
			} else if replay := requireReplay(t, limited, id); !bytes.Equal(replay.Body, body) {
				t.Errorf("got a different body of %d bytes, want the original %s bytes", len(replay.Body), id)
			}
		}
		nameOnly := map[string][]string{strings.Repeat("A", 1<<20+1): nil}
		_, err := idempotency.Do(limited, "s", "header", nil, respondRaw(200, nameOnly, nil))
		assertError(t, err, idempotency.ErrResponseTooLarge)
	})
}
