package demo

import (
	"fmt"
	"io"
	"strings"
	"sync"
	"time"
)

// Screen is the demo's output. With only Out set, it behaves like a pipe: no color and no redrawing.
type Screen struct {
	Out    io.Writer
	Colour bool

	// Size returns the terminal's dimensions. It is nil if Out is not a terminal.
	Size func() (columns, lines int)
}

func (s Screen) printf(format string, args ...any) { fmt.Fprintf(s.Out, format, args...) }

type color string

const (
	red    color = "31"
	green  color = "32"
	yellow color = "33"
	cyan   color = "36"
)

func (s Screen) paint(c color, text string) string {
	if !s.Colour || c == "" {
		return text
	}
	return "\x1b[" + string(c) + "m" + text + "\x1b[0m"
}

// watch redraws a table periodically until stop is called. It draws nothing if the output is not a terminal, or is too
// small.
func (s Screen) watch(table func(Screen) string) (stop func()) {
	if s.Size == nil {
		return func() {}
	}
	stopping := make(chan struct{})
	var drawer sync.WaitGroup
	drawer.Go(func() {
		for {
			stopped := s.showFrame(table(s), stopping)
			if stopped {
				return
			}
		}
	})
	return func() {
		close(stopping)
		drawer.Wait()
	}
}

// showFrame displays text for one frame, if it fits, and then erases it. It reports whether stopping was closed.
func (s Screen) showFrame(text string, stopping <-chan struct{}) (stopped bool) {
	height := strings.Count(text, "\n")
	columns, lines := s.Size()
	if columns > tableWidth && lines > height {
		s.printf("%s", text)
		defer s.printf("\x1b[%dA\x1b[J", height) // Move the cursor up, and erase everything below it.
	}
	select {
	case <-time.After(80 * time.Millisecond):
		return false
	case <-stopping:
		return true
	}
}

// columns are the table's headings, and the keys of [Counts] that they show.
var columns = []struct {
	heading string
	count   string
	color   color
}{
	{heading: "events", count: "events"},
	{heading: "requests", count: "deliveries"},
	{heading: "failed", count: "failed", color: red},
	{heading: "rejected", count: "refused", color: yellow},
	{heading: "replayed", count: "replayed", color: cyan},
	{heading: "processed", count: "effects", color: green},
}

const tableWidth = 75

// table renders the counts, with one row per scenario.
func (b *burst) table(screen Screen) string {
	text := rowTitle("scenario")
	for _, column := range columns {
		text += "  " + column.heading
	}
	addRow := func(title string, c Counts) {
		text += "\n" + rowTitle(title)
		for _, column := range columns {
			number := strings.Replace(fmt.Sprintf("%*d", len(column.heading)+2, c[column.count]), " 0", " -", 1)
			text += screen.paint(column.color, number)
		}
	}
	for _, scenario := range scenarios {
		addRow(scenario.title, b.total(scenario.title))
	}
	addRow("total", b.total(""))
	return text + "\n"
}

// describeScenarios returns one line for each scenario.
func describeScenarios() (text string) {
	for _, scenario := range scenarios {
		text += rowTitle(scenario.title) + "  " + scenario.summary + "\n"
	}
	return text
}

func rowTitle(title string) string { return fmt.Sprintf("   %-15s", title) }

// countOf returns a number followed by a noun with a regular plural.
func countOf(n int, noun string) string {
	if n != 1 {
		noun += "s"
	}
	return fmt.Sprint(n, " ", noun)
}
