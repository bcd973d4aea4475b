package main

import (
	"bytes"
	"strings"
	"testing"
)

func TestProgressIsShownOnlyOnATerminal(t *testing.T) {
	t.Parallel()
	var piped bytes.Buffer
	line := newProgressLine(&piped)
	line.showPart("Retrying", 1000, 2500)
	line.clear()
	if piped.Len() > 0 {
		t.Errorf("got %q in a pipe, want nothing", &piped)
	}

	terminal := openTerminal(t, "")
	line = newProgressLine(terminal)
	if line.out != terminal {
		t.Fatal("the progress does not go to the terminal")
	}
	var screen bytes.Buffer
	line.out = &screen
	line.showPart("Retrying", 1000, 2500)
	line.clear()
	const text = "Retrying: 1,000 of 2,500"
	if want := "\r" + text + "\r" + strings.Repeat(" ", len(text+"^C")) + "\r"; screen.String() != want {
		t.Errorf("got %q, want %q", &screen, want)
	}
}
