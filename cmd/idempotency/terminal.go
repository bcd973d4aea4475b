package main

import (
	"bytes"
	"fmt"
	"io"
	"math"
	"os"
	"strings"
	"unicode"
	"unicode/utf8"

	"golang.org/x/term"
	"golang.org/x/text/width"
)

// printRows prints a table with four columns: time, source, event ID and outcome. The outcome is truncated to the
// terminal's width. Event IDs are never truncated, because users copy them; if space is short, each gets its own line.
func printRows(out io.Writer, columns int, rows [][]string) {
	const minLastWidth = 16
	var widths [3]int
	for _, row := range rows {
		for i := range widths {
			widths[i] = max(widths[i], displayWidth(row[i]))
		}
	}
	stacked := widths[0]+widths[1]+widths[2]+3*columnGap+minLastWidth > columns
	for _, row := range rows {
		text := pad(row[0], widths[0]) + pad(row[1], widths[1])
		if !stacked {
			text += pad(row[2], widths[2])
		}
		fmt.Fprintln(out, text+truncate(row[3], columns-displayWidth(text)))
		if stacked {
			fmt.Fprintln(out, "  "+row[2])
		}
	}
}

// columnGap is the number of spaces between columns.
const columnGap = 2

func pad(text string, width int) string {
	return text + strings.Repeat(" ", width-displayWidth(text)+columnGap)
}

// truncate shortens text to at most limit cells, ending it with an ellipsis if anything was removed.
func truncate(text string, limit int) string {
	used := 0
	end := 0 // This is the end of the longest prefix that leaves room for the ellipsis.
	for i, r := range text {
		used += runeWidth(r)
		if used > limit {
			return text[:end] + "…"
		}
		if used < limit {
			end = i + utf8.RuneLen(r)
		}
	}
	return text
}

// wrapText breaks lines between words so that they fit in the given number of columns. It never splits a word.
func wrapText(text string, columns int) string {
	var out []byte
	for line := range strings.Lines(text) {
		used := 0
		for i, word := range strings.SplitAfter(line, " ") {
			wordWidth := displayWidth(strings.TrimSpace(word))
			if i > 0 && wordWidth > 0 && used+wordWidth > columns {
				out = append(bytes.TrimRight(out, " "), '\n') // A trailing space could overflow a full line.
				used = 0
			}
			out = append(out, word...)
			used += displayWidth(word)
		}
	}
	return string(out)
}

// displayWidth returns the number of terminal cells that text occupies.
func displayWidth(text string) (sum int) {
	for _, r := range text {
		sum += runeWidth(r)
	}
	return sum
}

func runeWidth(r rune) int {
	if unicode.In(r, unicode.Mn, unicode.Me, unicode.Cf) {
		return 0
	}
	switch width.LookupRune(r).Kind() {
	case width.EastAsianWide, width.EastAsianFullwidth:
		return 2
	}
	return 1
}

// terminalWidth returns the number of columns of out, or math.MaxInt if out is not a terminal.
func terminalWidth(out io.Writer) int {
	file, ok := out.(*os.File)
	if !ok {
		return math.MaxInt
	}
	columns, _, err := term.GetSize(int(file.Fd()))
	if err != nil || columns <= 0 {
		return math.MaxInt
	}
	return columns
}
