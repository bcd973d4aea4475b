package postgres

import (
	"testing"
	"time"
)

func TestSearchBudgetSeparatesLatencyFromWork(t *testing.T) {
	t.Parallel()
	const allWindows = 14 // They reach back from one minute to a century.
	for name, test := range map[string]struct {
		latency, workPerMinute time.Duration
		want                   int
	}{
		"small table":                    {latency: time.Millisecond, want: allWindows},
		"small table, slow connection":   {latency: 200 * time.Millisecond, want: allWindows},
		"busy table":                     {latency: time.Millisecond, workPerMinute: 5 * time.Millisecond, want: 4},
		"busy table, slow connection":    {latency: 200 * time.Millisecond, workPerMinute: 5 * time.Millisecond, want: 4},
		"very busy table":                {workPerMinute: 200 * time.Millisecond, want: 2},
		"close to the statement timeout": {workPerMinute: 2 * time.Second, want: 1},
	} {
		var budget searchBudget
		var windows int
		for work := test.workPerMinute; windows < allWindows; work *= windowGrowth {
			windows++
			budget.spend(test.latency + work)
			if !budget.allowsNextWindow() {
				break
			}
		}
		if windows != test.want {
			t.Errorf("%s: got %d windows, want %d", name, windows, test.want)
		}
	}
}
