package gormtest

import (
	"cmp"
	"context"
	"testing"
	"testing/synctest"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// The durations are those of synctest's fake clock.
func TestCommitsShareOneBoundedDelay(t *testing.T) {
	t.Parallel()
	const ms = time.Millisecond
	for name, c := range map[string]struct{ rivalAfter, handlerTimeout, wait, deadline, want time.Duration }{
		"early rival":    {want: 250 * ms},
		"late rival":     {rivalAfter: 600 * ms, want: 850 * ms},
		"no rival":       {rivalAfter: time.Hour, want: time.Second},
		"HandlerTimeout": {handlerTimeout: 100 * ms, want: 25 * ms},
		"Wait":           {wait: 200 * ms, want: 50 * ms},
		"Wait, no rival": {rivalAfter: time.Hour, wait: 200 * ms, want: 100 * ms},
		"deadline":       {rivalAfter: 10 * ms, deadline: 200 * ms, want: 50 * ms},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), cmp.Or(c.deadline, time.Hour))
			defer cancel()
			hold := newCommitHold(idempotency.Config{HandlerTimeout: c.handlerTimeout, Wait: c.wait})
			defer time.AfterFunc(c.rivalAfter, hold.countClaim).Stop()
			began := time.Now()
			for range 1000 {
				hold.countClaim()
				hold.wait(ctx)
			}
			if got := time.Since(began); got != c.want {
				t.Errorf("%s: got a delay of %v, want %v", name, got, c.want)
			}
		})
	}
}

func TestHoldDoesNotCountAgainstTheTimeout(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := &Recorder{t: t, settings: newSettings([]Option{WithTimeout(time.Millisecond)}), dialect: postgresDialect{}}
		r.holdFirstCommits()
		h := &harness{Recorder: r, codeUnderTest: func(ctx context.Context, _ *gorm.DB, _ int) (any, error) {
			r.hold.Load().wait(ctx)
			return nil, nil
		}}
		db, err := gorm.Open(nil)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := h.deliver(db, 1); err != nil {
			t.Error(err)
		}
	})
}
