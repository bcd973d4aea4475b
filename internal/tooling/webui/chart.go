package webui

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
)

// The picture's measures, in its own units.
const (
	chartWidth, chartHeight = 720, 140
	bar, step               = 24, 30
	colours                 = 5 // for the sources with the most keys; the others share one
)

// chart is keys an hour by source, as bars on top of each other.
type chart struct {
	Width, Height int
	Bars          []chartBar
	Hours         []chartHour
	Legend        []chartSource
	Keys          int64
	Most          int64 // keys in an hour
	Exact         bool
}

type chartBar struct{ X, Y, Width, Height, Colour int }

type chartHour struct {
	X     int
	At    time.Time
	Label bool
	Keys  int64
}

type chartSource struct {
	Name   string
	Keys   int64
	Colour int
}

func draw(counted []postgres.SourceHour, exact bool, now time.Time) *chart {
	c := &chart{Width: chartWidth, Height: chartHeight, Exact: exact}
	bySource, byHour := make(map[string]int64), make(map[time.Time]int64)
	for _, of := range counted {
		bySource[of.Source] += of.Keys
		byHour[of.Hour] += of.Keys
		c.Keys += of.Keys
		c.Most = max(c.Most, byHour[of.Hour])
	}
	colour := make(map[string]int)
	for i, name := range slices.SortedFunc(maps.Keys(bySource), func(a, b string) int {
		return cmp.Or(cmp.Compare(bySource[b], bySource[a]), cmp.Compare(a, b))
	}) {
		if colour[name] = min(i, colours); i <= colours {
			c.Legend = append(c.Legend, chartSource{name, bySource[name], colour[name]})
			continue
		}
		others := &c.Legend[colours]
		others.Name, others.Keys = "others", others.Keys+bySource[name]
	}
	first := now.UTC().Truncate(time.Hour).Add(-23 * time.Hour)
	for i := range 24 {
		hour := first.Add(time.Duration(i) * time.Hour)
		x := i * step
		c.Hours = append(c.Hours, chartHour{x, hour, hour.Hour()%6 == 0, byHour[hour]})
		y := float64(chartHeight)
		var stack [colours + 1]int64
		for _, of := range counted {
			if of.Hour.Equal(hour) {
				stack[colour[of.Source]] += of.Keys
			}
		}
		for colour, keys := range stack {
			if keys == 0 {
				continue
			}
			height := max(1, float64(keys)/float64(c.Most)*(chartHeight-4))
			y -= height
			c.Bars = append(c.Bars, chartBar{x + (step-bar)/2, int(y), bar, int(y+height) - int(y), colour})
		}
	}
	return c
}
