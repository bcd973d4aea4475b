//go:build exhaustive

package decisions

import (
	"maps"
	"slices"
	"testing"
)

func TestConnectionLostAtEachRequestOfEachJoinedCall(t *testing.T) {
	t.Parallel()
	for name := range losses {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			loseEachRequestOf(t, slices.Collect(maps.Keys(joinedCalls)), name)
		})
	}
}
