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

// page is the text of a Markdown file. Each generated paragraph in it follows a marker with its name.
type page string

// repositoryRoot is relative to this module, and the files are relative to repositoryRoot.
const (
	repositoryRoot = ".."
	summaryFile    = "docs/performance.md"
	detailsFile    = "bench/README.md"
	plotFile       = "docs/performance.svg"
)

var pageFiles = []string{summaryFile, detailsFile}

func marker(name string) string { return "<!-- generated: " + name + " -->\n\n" }

// findPage returns the page that has a generated paragraph. It rejects a second copy, which an update would leave stale.
func findPage(root, name string) (file string, p page, err error) {
	markers := 0
	for _, candidate := range pageFiles {
		text, err := readDocument(root, candidate)
		if err != nil {
			return "", "", err
		}
		if count := strings.Count(text, marker(name)); count > 0 {
			markers += count
			file = candidate
			p = page(text)
		}
	}
	if markers != 1 {
		return "", "", fmt.Errorf("%s have %d markers %s, want 1",
			strings.Join(pageFiles, " and "), markers, strings.TrimSpace(marker(name)))
	}
	return file, p, nil
}

// cut splits the page around a generated paragraph, which includes its final newline.
func (p page) cut(name string) (before, paragraph, after string, err error) {
	before, rest, found := strings.Cut(string(p), marker(name))
	if !found {
		return "", "", "", fmt.Errorf("the page has no marker %s", strings.TrimSpace(marker(name)))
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
			return nil, fmt.Errorf("the paragraph %q is not a table", name)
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

// updatePage replaces a generated paragraph in whichever page has it, and redraws the plot.
func updatePage(root, name, paragraph string) error {
	file, p, err := findPage(root, name)
	if err != nil {
		return err
	}
	before, _, after, err := p.cut(name)
	if err != nil {
		return err
	}
	if err := writeDocument(root, file, before+paragraph+after); err != nil {
		return err
	}
	return plot(root)
}

func readDocument(root, name string) (string, error) {
	text, err := os.ReadFile(filepath.Join(root, name)) //nolint:gosec // The names are constants.
	return string(text), err
}

func writeDocument(root, name, text string) error {
	return os.WriteFile(filepath.Join(root, name), []byte(text), 0o644) //nolint:gosec // The documentation is world-readable.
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
