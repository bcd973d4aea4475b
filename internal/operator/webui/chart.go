package webui

import (
	"cmp"
	"slices"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// The dimensions of the chart, in SVG units.
const (
	chartWidth   = 720
	chartHeight  = 140
	maxBarHeight = chartHeight - 4
	barWidth     = 24
	hourWidth    = 30
)

const (
	// otherColor is the color of the smaller sources. Each of the largest sources has its own, with a lower number.
	otherColor = 5

	deadColor    = 6
	failureColor = 7
)

// chart is a stacked bar chart of the last 24 hours. It shows either the keys by source, or the events that have failed.
type chart struct {
	Width  int
	Height int
	Bars   []chartBar
	Hours  []chartHour
	Legend []legendEntry

	// Keys is the total, and PeakKeys the count of the busiest hour.
	Keys     int64
	PeakKeys int64

	// IsLowerBound is set if any hour's count is.
	IsLowerBound bool
}

// chartBar is the part of an hour's bar that has one color.
type chartBar struct {
	X      int
	Y      int
	Width  int
	Height int
	Color  int
}

type chartHour struct {
	X        int
	At       time.Time
	HasLabel bool
	Keys     int64

	IsLowerBound bool
}

type legendEntry struct {
	Name  string
	Keys  int64
	Color int

	// URL links to the events, if they have a list.
	URL string

	IsLowerBound bool
}

// keysByColor is the number of keys in each part of a bar.
type keysByColor [failureColor + 1]int64

// firstHour returns the start of a chart's first bar.
func firstHour(now time.Time) time.Time { return now.UTC().Truncate(time.Hour).Add(-23 * time.Hour) }

// newChart returns the chart of the keys that were claimed.
func newChart(hourly store.HourlyCounts, now time.Time) *chart {
	sources := rankSources(hourly.Counts)
	colors := make(map[string]int)
	for _, source := range sources {
		colors[source.Name] = source.Color
	}
	stacks := make(map[time.Time]keysByColor)
	for _, count := range hourly.Counts {
		stack := stacks[count.Hour]
		stack[colors[count.Source]] += count.Keys
		stacks[count.Hour] = stack
	}
	c := &chart{Legend: newLegend(sources)}
	c.draw(stacks, hourly.Capped, now)
	for i := range c.Legend {
		c.Legend[i].IsLowerBound = c.IsLowerBound // The uncounted keys may belong to any source.
	}
	return c
}

// hourlySeries counts the events of a view by the hour of their last failure, starting at firstHour.
type hourlySeries struct {
	view   *view
	counts [24]int64
}

// newFailureChart returns the chart of dead letters and failures. It is separate, because a few of them would be
// invisible on the scale of the keys.
func newFailureChart(series []hourlySeries, now time.Time) *chart {
	colors := map[*view]int{deadView: deadColor, failuresView: failureColor}
	c := &chart{}
	stacks := make(map[time.Time]keysByColor)
	var cappedHours []time.Time
	for _, s := range series {
		listed := newFilter(s.view, store.Key{})
		listed.Since = firstHour(now)
		entry := legendEntry{Name: s.view.Title, Color: colors[s.view], URL: listed.URL()}
		for i, count := range s.counts {
			hour := firstHour(now).Add(time.Duration(i) * time.Hour)
			stack := stacks[hour]
			stack[entry.Color] = count
			stacks[hour] = stack
			entry.Keys += count
			if s.view == deadView && count >= triage.MaxPerHour {
				entry.IsLowerBound = true
				cappedHours = append(cappedHours, hour)
			}
		}
		if entry.Keys > 0 {
			c.Legend = append(c.Legend, entry)
		}
	}
	c.draw(stacks, cappedHours, now)
	return c
}

// draw sets the totals, and adds the bars of each hour.
func (c *chart) draw(stacks map[time.Time]keysByColor, cappedHours []time.Time, now time.Time) {
	c.IsLowerBound = len(cappedHours) > 0
	c.Width = chartWidth
	c.Height = chartHeight
	totals := make(map[time.Time]int64)
	for hour, stack := range stacks {
		for _, keys := range stack {
			totals[hour] += keys
		}
		c.Keys += totals[hour]
		c.PeakKeys = max(c.PeakKeys, totals[hour])
	}
	for i := range 24 {
		hour := firstHour(now).Add(time.Duration(i) * time.Hour)
		x := i * hourWidth
		isCapped := slices.ContainsFunc(cappedHours, hour.Equal)
		c.Hours = append(c.Hours, chartHour{X: x, At: hour, HasLabel: hour.Hour()%6 == 0, Keys: totals[hour], IsLowerBound: isCapped})
		c.addBars(x, stacks[hour])
	}
}

// rankSources returns the total and the color of each source, largest first.
func rankSources(counts []store.SourceHour) []legendEntry {
	totals := make(map[string]int64)
	for _, count := range counts {
		totals[count.Source] += count.Keys
	}
	var sources []legendEntry
	for name, keys := range totals {
		sources = append(sources, legendEntry{Name: name, Keys: keys})
	}
	slices.SortFunc(sources, func(a, b legendEntry) int {
		return cmp.Or(cmp.Compare(b.Keys, a.Keys), cmp.Compare(a.Name, b.Name))
	})
	for rank := range sources {
		sources[rank].Color = min(rank, otherColor)
	}
	return sources
}

// newLegend merges the ranked sources that share otherColor into one entry, if there are several.
func newLegend(sources []legendEntry) []legendEntry {
	if len(sources) <= otherColor+1 {
		return sources
	}
	others := legendEntry{Name: "Other sources", Color: otherColor}
	for _, source := range sources[otherColor:] {
		others.Keys += source.Keys
	}
	return append(slices.Clone(sources[:otherColor]), others)
}

// addBars stacks the bars of the hour that starts at x, from the bottom up.
func (c *chart) addBars(x int, stack keysByColor) {
	y := float64(chartHeight)
	for color, keys := range stack {
		if keys == 0 {
			continue
		}
		height := max(1, float64(keys)/float64(c.PeakKeys)*maxBarHeight)
		y -= height
		c.Bars = append(c.Bars, chartBar{
			X:      x + (hourWidth-barWidth)/2,
			Y:      int(y),
			Width:  barWidth,
			Height: int(y+height) - int(y),
			Color:  color,
		})
	}
}
