package doctor_test

import (
	"context"
	"encoding/json"
	"errors"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/testrig/backlogtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

const (
	day     = 24 * hour
	horizon = 3 * day
)

// openWithHorizons returns a handle on which the sources have a retry horizon, and the source "shop" has none.
func openWithHorizons(t testing.TB, dsn string, sources ...string) *gorm.DB {
	t.Helper()
	config := idempotency.Config{Sources: map[string]idempotency.SourceConfig{"shop": {}}}
	for _, source := range sources {
		config.Sources[source] = idempotency.SourceConfig{RetryHorizon: horizon}
	}
	db, err := gorm.Open(testdb.Of(t).Dialector(dsn), &gorm.Config{Logger: logger.Discard})
	if err != nil {
		t.Fatal(err)
	}
	pool, err := db.DB()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = pool.Close() })
	if err := db.Use(idempotency.New(testdb.Configure(t, config))); err != nil {
		t.Fatal(err)
	}
	return db
}

// wantOldestKeys compares ages to the nearest hour.
func wantOldestKeys(t *testing.T, report *doctor.Report, want ...doctor.OldestKey) {
	t.Helper()
	got := slices.Clone(report.OldestKeys)
	for i := range got {
		got[i].Age = got[i].Age.Round(hour)
	}
	if got == nil || !slices.Equal(got, want) {
		t.Errorf("got the oldest keys %+v, want %+v", got, want)
	}
}

// A source whose keys are all young gets a note. It is no finding, because a new source looks the same.
func TestInspectComparesTheOldestKeyWithTheHorizon(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := backlogtest.WithoutInbox(t)
		d.AddKeys("github", hour, 29*day, 2*day)
		d.AddKeys("stripe", hour, day)
		d.AddKeys("shop", hour)

		report := inspect(t, openWithHorizons(t, d.DSN, "stripe", "unused", "github"))
		want := []doctor.OldestKey{
			{Source: "github", Age: 29 * day, RetryHorizon: horizon},
			{Source: "stripe", Age: day, RetryHorizon: horizon, Note: triage.YoungKeysNote},
			{Source: "unused", RetryHorizon: horizon, Note: triage.YoungKeysNote},
		}
		wantOldestKeys(t, report, want...)
		wantWarnings(t, report)
		wantJSON(t, report, `{"source":"unused","oldest_key_seconds":0,"retry_horizon_seconds":259200,"note":"A source has no key`)
		wantOldestKeys(t, throughJSON(t, report), want...)

		wantOldestKeys(t, inspect(t, d.DB))
	})
}

func throughJSON(t *testing.T, report *doctor.Report) *doctor.Report {
	t.Helper()
	text, err := json.Marshal(report)
	if err != nil {
		t.Fatal(err)
	}
	var decoded doctor.Report
	if err := json.Unmarshal(text, &decoded); err != nil {
		t.Fatal(err)
	}
	return &decoded
}

// A large source is found whether or not many keys of other sources precede it.
func TestOldestKeyOfALargeSource(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := backlogtest.WithoutInbox(t)
		d.AddKeys("shop", 20*day)
		d.AddKeys("Stripe", 10*day)
		d.AddKeys("stripe", 5*day)
		d.AddKeys("late", 4*day)
		d.Exec(insertManyKeys(t, "stripe", 10_000, 4*day+12*hour))
		d.Exec(insertManyKeys(t, "late", 10_000, hour))

		wantOldestKeys(t, inspect(t, openWithHorizons(t, d.DSN, "stripe", "late")),
			doctor.OldestKey{Source: "late", Age: 4 * day, RetryHorizon: horizon},
			doctor.OldestKey{Source: "stripe", Age: 5 * day, RetryHorizon: horizon})
	})
}

func insertManyKeys(t *testing.T, source string, count int, age time.Duration) string {
	t.Helper()
	keys := make([]testsql.Key, count)
	for i := range keys {
		keys[i] = testsql.Key{Source: source, EventID: strconv.Itoa(i), ClaimedAt: time.Now().Add(-age), Retention: 30 * day}
	}
	return testsql.InsertKeys(t, keys...)
}

// These are the documented cases in which PostgreSQL reports a younger key than the oldest.
func TestOldestKeyWithMixedRetentions(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := backlogtest.WithoutInbox(t)
		claimedAt := time.Now().Add(-10 * day)
		d.Exec(testsql.InsertKeys(t,
			testsql.Key{Source: "shortened", EventID: "old", ClaimedAt: claimedAt, Retention: 90 * day},
			testsql.Key{Source: "upgraded", EventID: "old", ClaimedAt: claimedAt}))
		d.AddKeys("shortened", 5*day)
		d.AddKeys("upgraded", 5*day)

		age := 10 * day
		if testdb.Of(t).Has(testdb.PostgreSQL) {
			age = 5 * day
		}
		wantOldestKeys(t, inspect(t, openWithHorizons(t, d.DSN, "shortened", "upgraded")),
			doctor.OldestKey{Source: "shortened", Age: age, RetryHorizon: horizon},
			doctor.OldestKey{Source: "upgraded", Age: age, RetryHorizon: horizon})
	})
}

// Other code can store any text as a time on SQLite. Such a key sorts first, and must not count as a very old one.
func TestInvalidClaimTimeDoesNotPass(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := backlogtest.WithoutInbox(t)
		d.AddKeys("stripe", hour)
		d.Exec("UPDATE idempotency_keys SET claimed_at = '0000-00-00 00:00:00'")

		report := inspect(t, openWithHorizons(t, d.DSN, "stripe"))
		wantOldestKeys(t, report, doctor.OldestKey{Source: "stripe", RetryHorizon: horizon, Note: triage.YoungKeysNote})
	}, testdb.SQLite)
}

func TestKeysThatAPolicyHidesAreUnknown(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := backlogtest.WithoutInbox(t)
		d.AddKeys("stripe", 5*day)
		d.Exec("ALTER TABLE idempotency_keys ENABLE ROW LEVEL SECURITY")

		report := inspect(t, openWithHorizons(t, d.DSNOfReader("idempotency_keys"), "stripe"))
		want := doctor.OldestKey{Source: "stripe", RetryHorizon: horizon, Problem: "the table idempotency_keys is missing or unusable"}
		wantOldestKeys(t, report, want)
		wantJSON(t, report, `"oldest_key_seconds":null,"retry_horizon_seconds":259200`)
		wantOldestKeys(t, throughJSON(t, report), want)
	}, testdb.PostgreSQL)
}

// hastyAdmin has no time left for the oldest key of the source "slow".
type hastyAdmin struct{ store.Admin }

func (a hastyAdmin) OldestKeyAge(ctx context.Context, source string) (time.Duration, error) {
	if source == "slow" {
		expired, cancel := context.WithTimeout(ctx, 0)
		defer cancel()
		return a.Admin.OldestKeyAge(expired, source)
	}
	return a.Admin.OldestKeyAge(ctx, source)
}

// A query that times out fails neither the inspection nor the other sources, but does not pass a strict check.
func TestOldestKeyThatTimesOutIsUnknown(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := backlogtest.WithoutInbox(t)
		d.AddKeys("slow", 5*day)
		d.AddKeys("stripe", 5*day)
		target, err := triage.Of(openWithHorizons(t, d.DSN, "slow", "stripe"))
		if err != nil {
			t.Fatal(err)
		}
		target.Admin = hastyAdmin{target.Admin}
		report, err := target.Inspect(t.Context())
		if err != nil {
			t.Fatal(err)
		}

		if err := target.AddOldestKeys(t.Context(), report); err != nil {
			t.Fatal(err)
		}
		slow := report.OldestKeys[0]
		if !strings.Contains(slow.Problem, "deadline exceeded") || slow.Note != "" || !report.OldestKeys[1].Passes() {
			t.Errorf("got %#v, want a problem for the first source only", report.OldestKeys)
		}
		report.RequireOldKeys()
		if len(report.Findings) != 1 || !strings.Contains(report.Findings[0].Message, `"slow": oldest key unknown`) {
			t.Errorf("got %+v, want one finding that names the slow source", report.Findings)
		}

		expired, cancel := context.WithTimeout(t.Context(), 0)
		defer cancel()
		if err := target.AddOldestKeys(expired, report); err != nil {
			t.Errorf("got %v after the caller's deadline, want no error", err)
		}
		canceled, cancel := context.WithCancel(t.Context())
		cancel()
		if err := target.AddOldestKeys(canceled, report); !errors.Is(err, context.Canceled) {
			t.Errorf("got %v, want context.Canceled", err)
		}
	})
}

// stuckAdmin never finds an oldest key.
type stuckAdmin struct{ store.Admin }

func (stuckAdmin) OldestKeyAge(ctx context.Context, _ string) (time.Duration, error) {
	<-ctx.Done()
	return 0, ctx.Err()
}

// A health endpoint may run further checks with the same deadline.
func TestSlowOldestKeysLeaveTimeForTheCaller(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		target := triage.Triage{Admin: stuckAdmin{}, RetryHorizons: map[string]time.Duration{"github": horizon, "stripe": horizon}}
		for _, timeout := range []time.Duration{time.Second, time.Hour} {
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			report := &triage.Report{HealthReport: &store.HealthReport{}}
			err := target.AddOldestKeys(ctx, report)
			if err != nil || ctx.Err() != nil || len(report.OldestKeys) != 2 || report.OldestKeys[1].Problem == "" {
				t.Errorf("%v: got %#v, %v and the context's %v; want two problems and time left", timeout, report.OldestKeys, err, ctx.Err())
			}
			cancel()
		}
	})
}
