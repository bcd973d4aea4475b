package migrations

import (
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"testing"

	"golang.org/x/text/encoding/unicode"
)

// writeAt creates a file that has zeros up to an offset, and then a text.
func writeAt(t *testing.T, path string, offset int64, text []byte) {
	t.Helper()
	file, err := os.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	if _, err := file.WriteAt(text, offset); err != nil {
		t.Fatal(err)
	}
}

func TestScanFindsTextAcrossBuffers(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "dump.sql")
	for offset := int64(scanBufferBytes - 50); offset <= scanBufferBytes; offset++ {
		writeAt(t, path, offset, []byte("MODULUS 1, marker MODULUS n, MODULUS 8,"))
		suffixes, err := scanFile(path, landmark{"marker", markerEndPattern}, landmark{"MODULUS ", partitionModulusPattern})
		if !slices.Equal(suffixes, []string{"8,"}) || err != nil {
			t.Errorf("at %d: got %q and %v, want the number after the marker", offset, suffixes, err)
		}
	}
}

func TestExportRecognizesAFileSavedAsUTF16(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	written, err := ExportNew(dir)
	if err != nil {
		t.Fatal(err)
	}
	exported, err := os.ReadFile(written[0])
	if err != nil {
		t.Fatal(err)
	}
	saved, err := unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().Bytes(exported)
	if err != nil {
		t.Fatal(err)
	}
	writeAt(t, written[0], 0, saved)

	if written, err := ExportNew(dir); len(written) > 0 || err != nil {
		t.Errorf("got the files %q and error %v, want neither", written, err)
	}
}

// The test is not parallel, because it measures the allocations of the whole process.
func TestExportFindsItsMigrationsAtTheEndOfALargeDump(t *testing.T) {
	const dumpBytes = 64 << 20
	dir := t.TempDir()
	written, err := ExportNew(dir, WithPartitions(4))
	if err != nil {
		t.Fatal(err)
	}
	exported, err := os.ReadFile(written[0])
	if err != nil {
		t.Fatal(err)
	}
	writeAt(t, written[0], dumpBytes, exported)

	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	plan, err := planExport(dir, newOptions(nil))
	runtime.ReadMemStats(&after)
	if err != nil {
		t.Fatal(err)
	}
	if len(plan.pending) > 0 || plan.target.partitions != 4 {
		t.Errorf("got %d pending migrations and %d partitions, want 0 and 4", len(plan.pending), plan.target.partitions)
	}
	if allocated := after.TotalAlloc - before.TotalAlloc; allocated > dumpBytes/4 {
		t.Errorf("allocated %d bytes for a dump of %d", allocated, dumpBytes)
	}
}
