//go:build exhaustive

package triage_test

import (
	"sync"
	"sync/atomic"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
)

func TestConcurrentOperatorsChangeEachMessageOnce(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		const letters = 1500
		a.seedDeadLetters(letters)
		var retried, discarded atomic.Int64
		var operators sync.WaitGroup
		run := func(total *atomic.Int64, action func() (triage.Counts, error)) {
			operators.Go(func() {
				done, err := action()
				wantEqual(t, "the error", err, nil)
				total.Add(done.Total())
			})
		}
		for _, source := range []string{"", "s1"} {
			selection := triage.Selection{Kinds: everything, Source: source}
			run(&retried, func() (triage.Counts, error) { return a.Retry(a.ctx, selection, triage.RetryOptions{}) })
			run(&discarded, func() (triage.Counts, error) { return a.Discard(a.ctx, selection, nil) })
		}
		operators.Wait()

		wantEqual(t, "the changed messages", retried.Load()+discarded.Load(), letters)
		pending, err := a.ListPending(a.ctx, triage.Selection{}, letters)
		requireNoError(t, err)
		wantEqual(t, "the pending messages", int64(len(pending.Events)), retried.Load())
	})
}
