package tests

import (
	"errors"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
)

// Keys, answers and times are the same whatever the session has set, in each way that pgx sends statements. With some
// settings it cannot read bytes or times itself.
func TestSettingsOfTheSessionChangeNothing(t *testing.T) {
	t.Parallel()
	dsn := gormtest.DSN(t)
	db := open(t, setup{dsn: dsn})
	for _, mode := range []string{"cache_statement", "exec", "simple_protocol"} {
		for _, set := range [][2]string{
			{"bytea_output", "escape"}, {"datestyle", "German"}, {"datestyle", "SQL, DMY"}, {"timezone", "America/St_Johns"}, {"client_encoding", "LATIN1"},
		} {
			if mode == "simple_protocol" && set[0] == "client_encoding" {
				continue // pgx refuses it
			}
			own := open(t, setup{
				dsn:  withParameter(withParameter(dsn, "default_query_exec_mode", mode), set[0], set[1]),
				gorm: gorm.Config{NowFunc: func() time.Time { return time.Now().AddDate(1, 0, 0) }}, // nor does GORM's clock matter
			})
			id := mode + set[1] + ` "é"\ 订单 🎉`
			body := "\x00\xff\\x é"
			before := read[time.Time](t, db, "SELECT clock_timestamp()")
			first, err := idempotency.Do(own, "s", id, nil, rawAnswer(200, map[string][]string{"A": {id}}, []byte(body)))
			requireError(t, err, nil)
			if first.ClaimedAt.Before(before) || first.ClaimedAt.After(read[time.Time](t, db, "SELECT clock_timestamp()")) {
				t.Errorf("%s: claimed at %v, and it was %v", id, first.ClaimedAt, before)
			}
			for _, each := range []*gorm.DB{own, db} {
				again := requireReplay(t, each, id)
				key, err := idempotency.Lookup(t.Context(), each, "s", id)
				requireError(t, err, nil)
				if string(again.Body) != body || string(key.ResponseRaw) != body || again.Header["A"][0] != id ||
					!again.ClaimedAt.Equal(first.ClaimedAt) || !key.ClaimedAt.Equal(first.ClaimedAt) || !key.CompletedAt.Equal(first.ClaimedAt) {
					t.Errorf("%s: %+v is now %+v, in %+v", id, first, again, key)
				}
			}
			requireError(t, idempotency.Forget(t.Context(), own, "s", id), nil)
			requireNoKey(t, db, "s", id)
		}
	}
}

// A handler that goes to another tenant and does not come back has left its key behind.
func TestAnswerGoesToNoOtherTenantsKey(t *testing.T) {
	t.Parallel()
	dsn := gormtest.DSN(t)
	db := open(t, setup{dsn: dsn})
	mustExec(t, db, "CREATE SCHEMA tenant; CREATE TABLE tenant.idempotency_keys (LIKE idempotency_keys INCLUDING ALL); CREATE SCHEMA empty")
	tenant := open(t, setup{dsn: withParameter(dsn, "search_path", "tenant,public")})
	_, err := idempotency.Do(tenant, "s", "evt", nil, nothing)
	requireError(t, err, nil)

	for _, path := range []string{"tenant, public", "empty"} {
		_, err = idempotency.Do(db, "s", "evt", nil, func(tx *gorm.DB) error {
			return errors.Join(placeOrder("evt")(tx), tx.Exec("SET LOCAL search_path TO "+path).Error)
		})
		if err == nil || !strings.Contains(err.Error(), "search_path") || errors.Is(err, idempotency.ErrSchema) {
			t.Errorf("%s: error %v, want one about the search_path", path, err)
		}
		requireEffects(t, db, "evt", 0)
		requireNoKey(t, db, "s", "evt")
	}
	if again := requireReplay(t, tenant, "evt"); again.Status != 200 || again.Body != nil {
		t.Errorf("the other tenant's event is answered %d %s", again.Status, again.Body)
	}
}

// A source that the server misreads would lose its keys after the default's retention, and its events take effect
// again.
func TestRetentionHoldsInEachEncoding(t *testing.T) {
	t.Parallel()
	dsn := gormtest.DSN(t)
	config := idempotency.Config{
		Retention: 24 * time.Hour, Sources: map[string]idempotency.SourceConfig{"zürich": {Retention: 72 * time.Hour}},
	}
	db, latin := open(t, setup{dsn: dsn}), open(t, setup{dsn: withParameter(dsn, "client_encoding", "LATIN1"), config: config})
	_, err := idempotency.Do(db, "zürich", "evt", nil, nothing)
	requireError(t, err, nil)
	mustExec(t, db, "UPDATE idempotency_keys SET claimed_at = claimed_at - interval '2 days'")
	report, err := newSweeper(t, latin, idempotency.SweeperConfig{}).Sweep(t.Context())
	if err != nil || report.Deleted != 0 {
		t.Errorf("swept %+v, %v", report, err)
	}
}

// A role that the handler has taken on may not store the answer. The error says what to do.
func TestHandlerHasToLeaveItsRole(t *testing.T) {
	t.Parallel()
	db := open(t, setup{})
	role := newRole(t, db)
	mustExec(t, db, "GRANT INSERT ON orders TO "+role+"; GRANT USAGE ON SEQUENCE orders_id_seq TO "+role+"; GRANT SELECT ON orders TO "+role)
	as := func(after string) func(tx *gorm.DB) error {
		return func(tx *gorm.DB) error {
			return errors.Join(tx.Exec("SET LOCAL ROLE "+role).Error, placeOrder("evt")(tx), tx.Exec(after).Error)
		}
	}
	_, err := idempotency.Do(db, "s", "evt", nil, as("SELECT 1"))
	requireState(t, err, "42501")
	if !strings.Contains(err.Error(), "RESET ROLE") {
		t.Errorf("error %v does not say what to do", err)
	}
	requireEffects(t, db, "evt", 0)
	_, err = idempotency.Do(db, "s", "evt", nil, as("RESET ROLE"))
	requireError(t, err, nil)
	requireEffects(t, db, "evt", 1)
}
