package grace

import (
	"context"
	"testing"
	"time"
)

func TestOutlastsItsParentUntilEnd(t *testing.T) {
	t.Parallel()
	parent, cancel := context.WithTimeout(t.Context(), -time.Hour)
	defer cancel()
	ctx := New(parent, time.Hour)
	if deadline, _ := ctx.Deadline(); ctx.Err() != nil || deadline.Before(time.Now()) {
		t.Fatalf("error %v and deadline %v within the period", ctx.Err(), deadline)
	}
	ctx.End()
	requireDone(t, ctx)
}

func TestEndsAfterThePeriod(t *testing.T) {
	t.Parallel()
	parent, cancel := context.WithCancel(t.Context())
	ctx := New(parent, time.Millisecond)
	cancel()
	requireDone(t, ctx)
}

func requireDone(t *testing.T, ctx *Context) {
	t.Helper()
	select {
	case <-ctx.Done():
	case <-time.After(time.Minute):
		t.Fatalf("the context has not ended: %v", ctx.Err())
	}
}
