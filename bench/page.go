package main

import (
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"time"
)

// page is the text of docs/performance.md. Each generated paragraph in it follows a marker with its name.
type page string

const (
	docsDir  = "../docs"
	pageFile = "performance.md"
	plotFile = "performance.svg"
)

func marker(name string) string { return "<!-- generated: " + name + " -->\n\n" }

func readPage(dir string) (page, error) {
	text, err := os.ReadFile(filepath.Join(dir, pageFile)) //nolint:gosec // dir is the documentation's directory.
	return page(text), err
}

// cut splits the page around a generated paragraph, which includes its final newline.
func (p page) cut(name string) (before, paragraph, after string, err error) {
	before, rest, found := strings.Cut(string(p), marker(name))
	if !found {
		return "", "", "", fmt.Errorf("%s has no marker %s", pageFile, strings.TrimSpace(marker(name)))
	}
	end := len(rest)
	if blankLine := strings.Index(rest, "\n\n"); blankLine >= 0 {
		end = blankLine + 1
	}
	return before + marker(name), rest[:end], rest[end:], nil
}

// medians parses a table in the format of [table.String], and returns its medians by row and column.
func (p page) medians(name string) (map[string]map[string]float64, error) {
	_, text, _, err := p.cut(name)
	if err != nil {
		return nil, err
	}
	var columns []string
	figures := make(map[string]map[string]float64)
	for line := range strings.Lines(text) {
		cells := strings.Split(line, "|")
		if len(cells) < 3 {
			return nil, fmt.Errorf("%s has no table %q", pageFile, name)
		}
		if columns == nil {
			columns = cells
			continue
		}
		row := make(map[string]float64)
		for i, cell := range cells[:min(len(cells), len(columns))] {
			median, _, _ := strings.Cut(strings.TrimSpace(cell), " ")
			if figure, err := strconv.ParseFloat(strings.ReplaceAll(median, ",", ""), 64); err == nil {
				row[strings.TrimSpace(columns[i])] = figure
			}
		}
		figures[strings.TrimSpace(cells[1])] = row
	}
	return figures, nil
}

// updatePage replaces a generated paragraph of the page in dir, and redraws the plot.
func updatePage(dir, name, paragraph string) error {
	p, err := readPage(dir)
	if err != nil {
		return err
	}
	before, _, after, err := p.cut(name)
	if err != nil {
		return err
	}
	if err := writeDocument(dir, pageFile, before+paragraph+after); err != nil {
		return err
	}
	return plot(dir)
}

func writeDocument(dir, name, text string) error {
	return os.WriteFile(filepath.Join(dir, name), []byte(text), 0o644) //nolint:gosec // The documentation is world-readable.
}

// setup describes the machine, and the products that have been measured.
func (b *bench) setup() string {
	var text strings.Builder
	fmt.Fprintf(&text, "- Measured on %s with %s on %s/%s, %d cores%s.\n",
		time.Now().Format(time.DateOnly), runtime.Version(), runtime.GOOS, runtime.GOARCH, runtime.NumCPU(), hardware())
	var versions []string
	for _, p := range products {
		if version, ok := b.versions[p.name]; ok {
			versions = append(versions, p.name+" "+version)
		}
	}
	if len(versions) > 0 {
		fmt.Fprintf(&text, "- %s.\n", strings.Join(versions, ", "))
	}
	return text.String()
}

// hardware describes the processor and the memory on Linux, and is empty elsewhere.
func hardware() string {
	var text string
	if model := procField("cpuinfo", "model name"); model != "" {
		text += " of " + model
	}
	if kilobytes, err := strconv.Atoi(strings.TrimSuffix(procField("meminfo", "MemTotal"), " kB")); err == nil {
		text += fmt.Sprintf(", %d GiB of memory", kilobytes>>20)
	}
	return text
}

func procField(file, field string) string {
	text, _ := os.ReadFile("/proc/" + file) //nolint:gosec // The names are constants. A missing file has no fields.
	for line := range strings.Lines(string(text)) {
		if name, value, _ := strings.Cut(line, ":"); strings.TrimSpace(name) == field {
			return strings.TrimSpace(value)
		}
	}
	return ""
}
