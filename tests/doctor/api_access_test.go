package doctor_test

import (
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/backlogtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
)

func TestAccessOfAnAPIIsAFinding(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := backlogtest.New(t)
		if err := d.DB.Exec(testpg.LikeSupabase).Error; err != nil {
			t.Fatal(err)
		}
		wantChecks(t, d.DB)

		for _, grant := range []string{
			"DELETE ON idempotency_keys TO anon",
			"SELECT ON idempotency_keys_failures TO anonymous",
			"UPDATE (body) ON idempotency_keys_inbox TO authenticated",
		} {
			d.Exec("GRANT " + grant)
			remedy := wantChecks(t, d.DB, "api-access")[0].Remedy
			d.Exec(remedy[strings.Index(remedy, "REVOKE"):strings.LastIndex(remedy, ";")])
			wantChecks(t, d.DB)
		}

		d.Exec("GRANT SELECT ON idempotency_keys TO PUBLIC") // The migration leaves this alone, because other roles may need it.
		wantChecks(t, d.DB, "api-access")
	}, testdb.PostgreSQL)
}
