package txscope

import (
	"context"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/sharedtx"
)

// This test fails on a version of Go or GORM that the library does not support yet.
func TestNoInternalIsBroken(t *testing.T) {
	for _, broken := range BrokenInternals() {
		t.Error(broken.Warning())
	}
}

func TestBrokenInternalsAreReportedWithTheirRemedy(t *testing.T) {
	broken := brokenAmong([]Internal{
		{name: "working", works: func() bool { return true }},
		{name: "renamed", consequence: "writes escape", works: func() bool { return false }, AvoidedByContextOnly: true},
		{name: "retyped", consequence: "reads fail", works: func() bool { panic("reflect") }},
	})
	if len(broken) != 2 {
		t.Fatalf("got %d broken internals, want 2", len(broken))
	}
	for n, want := range []struct{ cause, end string }{
		{cause: "(renamed), so writes escape; upgrade this library", end: "set Config.ContextOnly"},
		{cause: "(retyped), so reads fail; upgrade this library", end: "version of Go and GORM"},
	} {
		if got := broken[n].Warning(); !strings.Contains(got, want.cause) || !strings.HasSuffix(got, want.end) {
			t.Errorf("got %q, want it to contain %q and end with %q", got, want.cause, want.end)
		}
	}
}

// A handler may open a database and register a plugin on it.
func TestProbesKeepTheCallersLabels(t *testing.T) {
	_ = new(Scope).RunBefore(t.Context(), func(handler context.Context) error {
		brokenAmong(internals)
		if OwnerOf(sharedtx.Current()) != handler {
			t.Error("the goroutine has lost its handler's labels")
		}
		return nil
	})
}
