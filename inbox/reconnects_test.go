package inbox

import (
	"database/sql"
	"testing"
	"time"
)

func TestReconnectDetector(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		interval time.Duration
		idle     int
		closed   func(attempt int64) int64
		want     int
	}{
		"constant reconnects":  {interval: 100 * time.Millisecond, idle: 2, closed: func(n int64) int64 { return n / 8 }, want: 1},
		"rare reconnects":      {interval: 10 * time.Second, idle: 2, closed: func(n int64) int64 { return n }},
		"a few bursts":         {interval: time.Millisecond, idle: 2, closed: func(n int64) int64 { return n / 1000 * 90 }},
		"reconnects before it": {interval: time.Millisecond, idle: 2, closed: func(int64) int64 { return 5000 }},
		"no idle connections":  {interval: time.Millisecond, closed: func(n int64) int64 { return 4 * n }},
	} {
		var detector reconnectDetector
		now := time.Now()
		reports := 0
		for attempt := range int64(5000) {
			now = now.Add(test.interval)
			if detector.observe(sql.DBStats{Idle: test.idle, MaxIdleClosed: test.closed(attempt)}, now) {
				reports++
			}
		}
		if reports != test.want {
			t.Errorf("%s: got %d reports, want %d", name, reports, test.want)
		}
	}
}
