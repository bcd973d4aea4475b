package transactions

import (
	"context"
	"fmt"
	"slices"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

type spanKey struct{}

// spanRecorder lists the steps of calls on one goroutine, each with the span of its context.
type spanRecorder struct{ steps []string }

func (r *spanRecorder) add(ctx context.Context, step string) {
	r.steps = append(r.steps, fmt.Sprint(step, " in ", ctx.Value(spanKey{})))
}

func (r *spanRecorder) config() idempotency.Config {
	return idempotency.Config{
		Trace: func(ctx context.Context, call idempotency.Call) (context.Context, func(error)) {
			r.add(ctx, "start")
			ctx = context.WithValue(ctx, spanKey{}, call)
			return ctx, func(err error) { r.add(ctx, fmt.Sprint("end, failed ", err != nil)) }
		},
		Observe: func(ctx context.Context, observation idempotency.Observation) { r.add(ctx, string(observation.Kind)) },
	}
}

func (r *spanRecorder) assertSteps(t *testing.T, want ...string) {
	t.Helper()
	if !slices.Equal(r.steps, want) {
		t.Errorf("got steps %q, want %q", r.steps, want)
	}
	r.steps = nil
}

func TestTraceEnclosesEachCall(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		var r spanRecorder
		db := fixture.OpenDB(t, fixture.DBOptions{Config: r.config()})
		fixture.RequireNoError(t, fixture.ViaDo(db, "outer", func(tx *gorm.DB) error {
			r.add(tx.Statement.Context, "handler")
			_, _ = idempotency.DoBatch(tx, "s", fixture.EventsOf("a", ""), func(tx *gorm.DB, _ []idempotency.Event) error {
				r.add(tx.Statement.Context, "handler")
				return nil
			})
			return idempotency.AfterCommit(tx, func(ctx context.Context) { r.add(ctx, "after commit") })
		}))
		const outer, batch = " in {s outer false 1}", " in {s  true 2}"
		r.assertSteps(t,
			"start in <nil>", "handler"+outer,
			"start"+outer, "handler"+batch, "executed"+batch, "failed"+batch, "end, failed true"+batch,
			"after commit"+outer, "executed"+outer, "end, failed false"+outer)

		fixture.RequireNoError(t, fixture.ViaDo(db, "outer", fixture.MustNotRun(t)))
		r.assertSteps(t, "start in <nil>", "replayed"+outer, "end, failed false"+outer)
	})
}

func TestTraceEndsAfterAPanic(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		open := 0
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{
			Trace: func(ctx context.Context, _ idempotency.Call) (context.Context, func(error)) {
				open++
				return ctx, func(err error) {
					open--
					if err == nil {
						t.Error("the trace ended without an error")
					}
				}
			},
		}})
		defer func() {
			if recover() == nil || open != 0 {
				t.Errorf("want a panic and no open trace, got %d traces", open)
			}
		}()
		_ = enter(db, "e", func(*gorm.DB) error {
			if open == 0 {
				t.Error("the handler is not traced")
			}
			panic("handler")
		})
	})
}

func TestFaultyTraceDoesNotChangeTheResult(t *testing.T) {
	t.Parallel()
	traces := []func(context.Context, idempotency.Call) (context.Context, func(error)){
		func(context.Context, idempotency.Call) (context.Context, func(error)) { return nil, nil },
		func(context.Context, idempotency.Call) (context.Context, func(error)) { panic("start") },
		func(ctx context.Context, _ idempotency.Call) (context.Context, func(error)) {
			return ctx, func(error) { panic("end") }
		},
	}
	testdb.Each(t, func(t *testing.T) {
		for _, trace := range traces {
			db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Trace: trace}})
			fixture.RequireProcessed(t, db, "e")
		}
	})
}
