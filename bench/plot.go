package main

import (
	"fmt"
	"os"
	"strconv"
	"strings"
)

// The plot shows the headline figures. They are read from the tables in the documentation, so that the two agree.
const (
	documentFile = "../docs/performance.md"
	plotFile     = "../docs/performance.svg"
)

func plot() error {
	document, err := os.ReadFile(documentFile)
	if err != nil {
		return err
	}
	drawn, err := draw(string(document))
	if err != nil {
		return err
	}
	return os.WriteFile(plotFile, []byte(drawn), 0o644) //nolint:gosec // the documentation is world-readable
}

// These dimensions are in pixels.
const (
	barHeight   = 20
	groupHeight = 84
	bareWidth   = 128 // bareWidth is the width of a bar that equals the bare transaction.
	firstGroup  = 84
)

// panels identifies the tables by their headings.
var panels = []struct {
	title, heading, rows string
	left                 int
}{
	{title: "A first delivery", heading: "A fresh delivery", rows: "", left: 150},
	{title: "A duplicate", heading: "A duplicate", rows: "seen, ", left: 550},
}

// groups are the rows of a table.
var groups = []struct{ title, row string }{
	{title: "one machine", row: "1 connection"},
	{title: "0.5 ms network", row: "1 connection, 0.5 ms of delay"},
	{title: "2 ms network", row: "1 connection, 2 ms of delay"},
}

// bars are the columns of a table.
var bars = []struct{ class, title, column string }{
	{class: "sql", title: "hand-written SQL", column: "hand-written SQL ÷ bare"},
	{class: "ours", title: "this library", column: "ours ÷ bare"},
	{class: "pipelined", title: "this library, with pipeline.Open", column: "pipelined ÷ bare"},
}

const head = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 900 372" role="img" aria-labelledby="title">
<title id="title">The time of a delivery, divided by the time of the same write without the library</title>
<style>
svg { color-scheme: light dark; font: 15px system-ui, -apple-system, "Segoe UI", "DejaVu Sans", sans-serif; }
text { fill: #1f2328; }
.page { fill: #fff; }
.title { font-weight: 600; }
.group { text-anchor: end; }
.small { font-size: 13px; fill: #59636e; }
.middle { text-anchor: middle; }
.bare { stroke: #1f2328; stroke-dasharray: 4 3; }
.sql { fill: #afb8c1; }
.ours { fill: #80ccff; }
.pipelined { fill: #0969da; }
@media (prefers-color-scheme: dark) {
  text { fill: #f0f6fc; }
  .page { fill: #0d1117; }
  .small { fill: #9198a1; }
  .bare { stroke: #f0f6fc; }
  .sql { fill: #59636e; }
  .ours { fill: #1f5fae; }
  .pipelined { fill: #79c0ff; }
}
</style>
<rect class="page" width="900" height="372" rx="8"/>
`

// draw returns an SVG image that supports light and dark themes.
func draw(document string) (string, error) {
	var svg strings.Builder
	svg.WriteString(head)
	text := func(x, y int, class, words string) {
		fmt.Fprintf(&svg, "<text class=%q x=\"%d\" y=\"%d\">%s</text>\n", class, x, y, words)
	}
	for _, p := range panels {
		figures := medians(document, p.heading)
		text(p.left, 32, "title", p.title)
		text(p.left+bareWidth, firstGroup-18, "small middle", "the same write without the library: 1")
		for g, group := range groups {
			y := firstGroup + g*groupHeight
			if p.left == panels[0].left {
				text(p.left-12, y+barHeight*3/2+5, "group", group.title)
			}
			for b, bar := range bars {
				figure, found := figures[p.rows+group.row][bar.column]
				if !found {
					return "", fmt.Errorf("%s has no %q of %q under %q", documentFile, bar.column, p.rows+group.row, p.heading)
				}
				width := int(figure*bareWidth + 0.5)
				fmt.Fprintf(&svg, "<rect class=%q x=\"%d\" y=\"%d\" width=\"%d\" height=\"%d\"/>\n", bar.class, p.left, y+b*barHeight, width, barHeight-2)
				text(p.left+width+6, y+b*barHeight+14, "small", fmt.Sprintf("%.2f", figure))
			}
		}
		fmt.Fprintf(&svg, "<path class=\"bare\" d=\"M%d %dV%d\"/>\n", p.left+bareWidth, firstGroup-12, firstGroup+3*groupHeight-16)
	}
	for i, x := range []int{150, 330, 480} {
		fmt.Fprintf(&svg, "<rect class=%q x=\"%d\" y=\"338\" width=\"14\" height=\"14\"/>\n", bars[i].class, x)
		text(x+20, 350, "", bars[i].title)
	}
	svg.WriteString("</svg>\n")
	return svg.String(), nil
}

// medians parses the first table under a heading, by row and column. It expects the format of [table.String], in which
// the first column has no name.
func medians(document, heading string) map[string]map[string]float64 {
	_, section, _ := strings.Cut(document, "\n## "+heading+"\n")
	_, section, _ = strings.Cut(section, "\n|")
	section, _, _ = strings.Cut(section, "\n\n")
	var columns []string
	figures := make(map[string]map[string]float64)
	for line := range strings.Lines(section) {
		cells := strings.Split(strings.Trim(line, "| \n"), "|")
		for i, cell := range cells {
			cells[i] = strings.TrimSpace(cell)
		}
		if columns == nil {
			columns = cells
			continue
		}
		row := make(map[string]float64)
		for i, cell := range cells[1:] {
			median, _, _ := strings.Cut(cell, " ")
			if figure, err := strconv.ParseFloat(median, 64); err == nil {
				row[columns[min(i, len(columns)-1)]] = figure
			}
		}
		figures[cells[0]] = row
	}
	return figures
}
