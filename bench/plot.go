package main

import (
	"fmt"
	"strings"
)

// plot draws the headline figures. It reads them from their table, so that the two agree.
func plot(root string) error {
	_, p, err := findPage(root, withResponse.id)
	if err != nil {
		return err
	}
	drawn, err := draw(p)
	if err != nil {
		return err
	}
	return writeDocument(root, plotFile, drawn)
}

// These dimensions are in pixels.
const (
	barHeight   = 18
	groupHeight = 50
	longestBar  = 280
	firstGroup  = 140
	legendTop   = 446
)

// panels has one panel per condition, each with a group of bars per database.
var panels = []struct {
	title     string
	condition condition
	databases []string
	left      int
}{
	{title: "Same machine", condition: localDurable, databases: plottedDatabases, left: 200},
	{title: "Network, 0.5 ms round trip", condition: networkDurable, databases: plottedDatabases[:4], left: 560},
}

// plottedDatabases lists the servers first.
var plottedDatabases = []string{"PostgreSQL", "PostgreSQL pipelined", "MySQL", "MariaDB", "SQLite with cgo", "SQLite in pure Go"}

// bars maps each bar of a group to a column of the table.
var bars = []struct{ class, title, column string }{
	{class: "sql", title: "hand-written SQL", column: handWrittenColumn},
	{class: "library", title: "this library", column: libraryColumn},
}

const head = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 900 480" role="img" aria-labelledby="title">
<title id="title">Latency of a new event with a response, relative to the same write in a bare transaction. Lower is better.</title>
<style>
svg { color-scheme: light dark; font: 15px system-ui, -apple-system, "Segoe UI", "DejaVu Sans", sans-serif; }
text { fill: #1f2328; }
.page { fill: #fff; }
.heading { font-size: 18px; font-weight: 600; }
.title { font-weight: 600; }
.group { text-anchor: end; }
.small { font-size: 13px; fill: #59636e; }
.middle { text-anchor: middle; }
.bare { stroke: #1f2328; stroke-dasharray: 4 3; }
.sql { fill: #afb8c1; }
.library { fill: #0969da; }
@media (prefers-color-scheme: dark) {
  text { fill: #f0f6fc; }
  .page { fill: #0d1117; }
  .small { fill: #9198a1; }
  .bare { stroke: #f0f6fc; }
  .sql { fill: #59636e; }
  .library { fill: #79c0ff; }
}
</style>
<rect class="page" width="900" height="480" rx="8"/>
<text class="heading" x="24" y="34">Relative latency of a new event (lower is better)</text>
<text class="small" x="24" y="56">Median, as a multiple of the same write in a bare transaction. The handler stores a response.</text>
`

// draw returns an SVG image that supports light and dark themes.
func draw(p page) (string, error) {
	figures, err := p.medians(withResponse.id)
	if err != nil {
		return "", err
	}
	highest, err := highestBar(figures)
	if err != nil {
		return "", err
	}
	bareWidth := int(longestBar / highest)

	var svg strings.Builder
	svg.WriteString(head)
	text := func(x, y int, class, words string) {
		fmt.Fprintf(&svg, "<text class=%q x=\"%d\" y=\"%d\">%s</text>\n", class, x, y, words)
	}
	rect := func(x, y, width, height int, class string) {
		fmt.Fprintf(&svg, "<rect class=%q x=\"%d\" y=\"%d\" width=\"%d\" height=\"%d\"/>\n", class, x, y, width, height)
	}
	for g, database := range plottedDatabases {
		text(panels[0].left-12, firstGroup+g*groupHeight+barHeight+4, "group", database)
	}
	for _, panel := range panels {
		text(panel.left, firstGroup-44, "title", panel.title)
		text(panel.left+bareWidth, firstGroup-18, "small middle", "bare transaction = 1")
		for g, database := range panel.databases {
			for b, bar := range bars {
				figure := figures[rowName(database, panel.condition)][bar.column]
				width := int(figure*float64(bareWidth) + 0.5)
				y := firstGroup + g*groupHeight + b*barHeight
				rect(panel.left, y, width, barHeight-2, bar.class)
				text(panel.left+width+6, y+13, "small", fmt.Sprintf("%.2f", figure))
			}
		}
		bottom := firstGroup + len(panel.databases)*groupHeight - 8
		fmt.Fprintf(&svg, "<path class=\"bare\" d=\"M%d %dV%d\"/>\n", panel.left+bareWidth, firstGroup-12, bottom)
	}
	for b, bar := range bars {
		x := panels[0].left + b*180
		rect(x, legendTop, 14, 14, bar.class)
		text(x+20, legendTop+12, "", bar.title)
	}
	text(panels[1].left, legendTop+12, "small", "Commits wait for the disk.")
	svg.WriteString("</svg>\n")
	return svg.String(), nil
}

// highestBar returns the highest of the plotted figures, or an error if one is missing.
func highestBar(figures map[string]map[string]float64) (float64, error) {
	highest := 1.0
	for _, panel := range panels {
		for _, database := range panel.databases {
			row := rowName(database, panel.condition)
			for _, bar := range bars {
				figure, found := figures[row][bar.column]
				if !found {
					return 0, fmt.Errorf("the table %q has no %q for %q", withResponse.id, bar.column, row)
				}
				highest = max(highest, figure)
			}
		}
	}
	return highest, nil
}
