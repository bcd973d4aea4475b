package demo

import (
	"fmt"
	"io"
	"strings"
	"time"
)

// Screen is where a demo shows itself. The zero value is a pipe.
type Screen struct {
	Out    io.Writer
	Colour bool

	// Size returns a terminal's columns and lines. It is nil for anything else.
	Size func() (columns, lines int)
}

func (s Screen) printf(format string, args ...any) { fmt.Fprintf(s.Out, format, args...) }

type colour string

const (
	red    colour = "31"
	green  colour = "32"
	yellow colour = "33"
	cyan   colour = "36"
)

func (s Screen) paint(c colour, text string) string {
	if !s.Colour || c == "" {
		return text
	}
	return "\x1b[" + string(c) + "m" + text + "\x1b[0m"
}

// watch draws a table again and again until the function that it returns is called. It draws nothing where there is no
// terminal, or one that is too small.
func (s Screen) watch(table func(Screen) string) (stop func()) {
	if s.Size == nil {
		return func() {}
	}
	done, ended := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(ended)
		for going := true; going; {
			text := table(s)
			height := strings.Count(text, "\n")
			columns, lines := s.Size()
			fits := columns > tableWidth && lines > height
			if fits {
				s.printf("%s", text)
			}
			select {
			case <-time.After(80 * time.Millisecond):
			case <-done:
				going = false
			}
			if fits {
				s.printf("\x1b[%dA\x1b[J", height) // up, and erase
			}
		}
	}()
	return func() { close(done); <-ended }
}

// columns are the counts that the table shows.
var columns = []struct {
	count  string
	colour colour
}{{"events", ""}, {"deliveries", ""}, {"failed", red}, {"refused", yellow}, {"replayed", cyan}, {"effects", green}}

const tableWidth = 79

// table has a line for each scenario.
func (s *storm) table(screen Screen) string {
	text := fmt.Sprintf("%-28s", "")
	for _, column := range columns {
		text += " " + column.count
	}
	line := func(name string, c Counts) {
		text += fmt.Sprintf("\n%-28s", name)
		for _, column := range columns {
			number := strings.Replace(fmt.Sprintf("%*d", len(column.count)+1, c[column.count]), " 0", " -", 1)
			text += screen.paint(column.colour, number)
		}
	}
	for _, of := range scenarios {
		line(of.title, s.total(of.title))
	}
	line("all", s.total(""))
	return text + "\n"
}
