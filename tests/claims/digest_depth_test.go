package claims

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func TestMismatchOfDeepJSONNamesTheLimit(t *testing.T) {
	t.Parallel()
	digest := idempotency.JSONDigest("/attempt")
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for query, digest := range map[string]idempotency.Digest{"": digest, "a=b\n": digest.WithQuery()} {
			deliver := func(depth, attempt int, value string) error {
				nested := strings.Repeat("[", depth-1) + value + strings.Repeat("]", depth-1)
				body := fmt.Appendf(nil, `%s{"attempt": %d, "data": %s}`, query, attempt, nested)
				_, err := idempotency.Do(db, "s", fmt.Sprint(digest.Name, depth), body, func(*gorm.DB) error { return nil }, idempotency.WithDigest(digest))
				return err
			}

			fixture.RequireNoError(t, errors.Join(deliver(512, 1, "1"), deliver(512, 2, "1")))
			for _, depth := range []int{513, 20_000} { // encoding/json has a limit of its own, at 10,000.
				fixture.RequireNoError(t, errors.Join(deliver(depth, 1, "1"), deliver(depth, 1, "1")))
				err := deliver(depth, 2, "1")
				if !errors.As(err, new(*idempotency.DigestMismatchError)) || !strings.Contains(err.Error(), "512 levels") {
					t.Errorf("%s, depth %d: got %v, want a mismatch that names the limit", digest.Name, depth, err)
				}
			}
		}
	})
}
