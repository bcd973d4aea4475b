package webui

import (
	"cmp"
	"slices"
	"time"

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

// otherColor is the color of the smaller sources. Each of the largest sources has its own, with a lower number.
const otherColor = 5

// chart is a stacked bar chart of the keys claimed in each of the last 24 hours, by source.
type chart struct {
	Width  int
	Height int
	Bars   []chartBar
	Hours  []chartHour
	Legend []legendEntry

	// Keys is the total, and PeakKeys the count of the busiest hour. They are estimates unless Exact is set.
	Keys     int64
	PeakKeys int64
	Exact    bool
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
}

type legendEntry struct {
	Name  string
	Keys  int64
	Color int
}

// keysByColor is the number of keys in each part of a bar.
type keysByColor [otherColor + 1]int64

func newChart(hourly store.HourlyCounts, now time.Time) *chart {
	c := &chart{Width: chartWidth, Height: chartHeight, Exact: hourly.Exact}
	sources := rankSources(hourly.Counts)
	c.Legend = newLegend(sources)
	colors := make(map[string]int)
	for _, source := range sources {
		colors[source.Name] = source.Color
	}

	totals := make(map[time.Time]int64)
	stacks := make(map[time.Time]keysByColor)
	for _, count := range hourly.Counts {
		stack := stacks[count.Hour]
		stack[colors[count.Source]] += count.Keys
		stacks[count.Hour] = stack

		totals[count.Hour] += count.Keys
		c.Keys += count.Keys
		c.PeakKeys = max(c.PeakKeys, totals[count.Hour])
	}

	firstHour := now.UTC().Truncate(time.Hour).Add(-23 * time.Hour)
	for i := range 24 {
		hour := firstHour.Add(time.Duration(i) * time.Hour)
		x := i * hourWidth
		c.Hours = append(c.Hours, chartHour{X: x, At: hour, HasLabel: hour.Hour()%6 == 0, Keys: totals[hour]})
		c.addBars(x, stacks[hour])
	}
	return c
}

// About returns the prefix that marks a count as an estimate, or "" if the counts are exact.
func (c *chart) About() string {
	if c.Exact {
		return ""
	}
	return "about "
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
