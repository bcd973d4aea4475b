package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// The plot matches the tables in the documentation.
func TestPlotIsUpToDate(t *testing.T) {
	_, p, err := findPage(repositoryRoot, withResponse.id)
	if err != nil {
		t.Fatal(err)
	}
	drawn, err := draw(p)
	if err != nil {
		t.Fatal(err)
	}
	if document(t, repositoryRoot, plotFile) != drawn {
		t.Errorf("%s does not match the tables: run go -C bench run . plot", plotFile)
	}
	if _, err := draw(page(strings.ReplaceAll(string(p), libraryColumn, "library"))); err == nil {
		t.Error("a table without a column was drawn")
	}
}

func TestUpdateReplacesOnlyTheMeasuredTable(t *testing.T) {
	for name, file := range map[string]string{"throughput": summaryFile, "batches": detailsFile} {
		t.Run(name, func(t *testing.T) {
			want := committedPages(t)
			root := writePages(t, want)
			measured := &table{Columns: []string{"ms"}, Rows: []row{{Name: "PostgreSQL, quiet", Values: []spread{exactly(1.5)}}}}
			m := benchmark{name: name, run: oneTable(func(*bench) (*table, error) { return measured, nil })}
			if err := shortBench(t).update(root, []benchmark{m}, func(*table) error { return nil }); err != nil {
				t.Fatal(err)
			}

			_, rest, _ := strings.Cut(want[file], marker(name))
			old, _, _ := strings.Cut(rest, "\n\n")
			want[file] = strings.Replace(want[file], old+"\n", measured.String(), 1)
			want[plotFile] = document(t, repositoryRoot, plotFile)
			assertDocuments(t, root, want)
		})
	}
}

func TestPlotFindsItsTableInEitherPage(t *testing.T) {
	pages := committedPages(t)
	root := writePages(t, map[string]string{summaryFile: pages[detailsFile], detailsFile: pages[summaryFile]})
	if err := plot(root); err != nil {
		t.Fatal(err)
	}
	assertDocuments(t, root, map[string]string{plotFile: document(t, repositoryRoot, plotFile)})
}

func TestUpdateRejectsAMissingOrRepeatedMarker(t *testing.T) {
	pages := committedPages(t)
	pages[summaryFile] += "\n" + marker("setup") + "copy\n\n" + marker("throughput") + "copy\n"
	root := writePages(t, pages)
	for name, want := range map[string]string{"unknown": "0 markers", "setup": "2 markers", "throughput": "2 markers"} {
		if err := updatePage(root, name, "new\n"); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got error %v, want one with %q", name, err, want)
		}
	}
	assertDocuments(t, root, pages)
}

func TestUpdateOmitsRows(t *testing.T) {
	root := writePages(t, committedPages(t))
	measured := &table{Columns: []string{"batch"}}
	measured.add("MariaDB, library", exactly(1))
	measured.add("MySQL, library", exactly(2))
	m := benchmark{name: "round-trips", run: oneTable(func(*bench) (*table, error) { return measured, nil })}
	if err := shortBench(t).update(root, []benchmark{m}, func(*table) error { return nil }); err != nil {
		t.Fatal(err)
	}
	want := &table{Columns: measured.Columns}
	want.add("MySQL, library", exactly(2))
	if _, got, _, err := page(document(t, root, detailsFile)).cut(m.name); err != nil || got != want.String() {
		t.Errorf("got\n%s\nwant\n%s\n%v", got, want, err)
	}
}

// assertPageHasExcerpt checks that an update would neither omit a row of the documented table, nor add one.
func assertPageHasExcerpt(t *testing.T, measured *table) {
	t.Helper()
	_, p, err := findPage(repositoryRoot, measured.Name)
	if err != nil {
		t.Fatal(err)
	}
	documented, err := p.medians(measured.Name)
	if err != nil {
		t.Fatal(err)
	}
	delete(documented, "---") // This is the line below the header.
	for name := range documented {
		if !shownRows[measured.Name].MatchString(name) {
			t.Errorf("%s: an update would omit the row %q", measured.Name, name)
		}
	}
	for _, r := range measured.excerpt().Rows {
		if _, ok := documented[r.Name]; !ok {
			t.Errorf("%s: an update would add the row %q", measured.Name, r.Name)
		}
	}
}

func committedPages(t *testing.T) map[string]string {
	t.Helper()
	pages := make(map[string]string)
	for _, file := range pageFiles {
		pages[file] = document(t, repositoryRoot, file)
	}
	return pages
}

// writePages writes the pages under a temporary root, which it returns.
func writePages(t *testing.T, pages map[string]string) string {
	t.Helper()
	root := t.TempDir()
	for file, text := range pages {
		if err := os.MkdirAll(filepath.Join(root, filepath.Dir(file)), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := writeDocument(root, file, text); err != nil {
			t.Fatal(err)
		}
	}
	return root
}

func document(t *testing.T, root, file string) string {
	t.Helper()
	text, err := readDocument(root, file)
	if err != nil {
		t.Fatal(err)
	}
	return text
}

func assertDocuments(t *testing.T, root string, documents map[string]string) {
	t.Helper()
	for file, want := range documents {
		if got := document(t, root, file); got != want {
			t.Errorf("%s is\n%s\nwant\n%s", file, got, want)
		}
	}
}
