package webui

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

func TestChartMergesSmallSources(t *testing.T) {
	t.Parallel()
	hour := time.Date(2026, time.January, 2, 3, 0, 0, 0, time.UTC)
	for sources, want := range map[int64]legendEntry{
		6: {Name: "s1", Keys: 1, Color: otherColor},
		8: {Name: "Other sources", Keys: 1 + 2 + 3, Color: otherColor},
	} {
		var hourly store.HourlyCounts
		for keys := int64(1); keys <= sources; keys++ {
			hourly.Counts = append(hourly.Counts, store.SourceHour{Source: fmt.Sprint("s", keys), Hour: hour, Keys: keys})
		}
		c := newChart(hourly, hour.Add(time.Minute))
		if len(c.Legend) != 6 || len(c.Bars) != 6 {
			t.Fatalf("%d sources: got %d legend entries and %d bars, want 6 of each", sources, len(c.Legend), len(c.Bars))
		}
		if got := c.Legend[otherColor]; got != want {
			t.Errorf("%d sources: got last legend entry %+v, want %+v", sources, got, want)
		}
	}
}

func TestChartMarksOnlyCappedHours(t *testing.T) {
	t.Parallel()
	busy := time.Date(2026, time.January, 2, 3, 0, 0, 0, time.UTC)
	quiet := busy.Add(time.Hour)
	hourly := store.HourlyCounts{
		Counts: []store.SourceHour{{Source: "a", Hour: busy, Keys: 10_000}, {Source: "b", Hour: quiet, Keys: 7}},
		Capped: []time.Time{busy},
	}
	var html strings.Builder
	if err := pageTemplate.ExecuteTemplate(&html, "charts", &page{Chart: newChart(hourly, quiet)}); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{"03:00 UTC: at least 10,000 events", "04:00 UTC: 7 events", "10,007+ events in", "peak 10,000+/hour", ">7+<"} {
		if !strings.Contains(html.String(), want) {
			t.Errorf("want %q in\n%s", want, &html)
		}
	}
}
