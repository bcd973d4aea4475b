package main

import (
	"io"
	"runtime"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// It is not parallel, because the count of allocated bytes covers the whole process.
func TestShowPayloadAllocatesOnlyToReadIt(t *testing.T) {
	const (
		size = 1<<20 - 1<<10 // pgx rounds its buffer up to a power of two.

		// Reading takes up to three copies: the driver's buffer, the driver's value and the result of Scan.
		maxCopies = 3.5
	)
	bodies := map[string]string{
		"values":  manyValues(size),
		"escapes": `"` + repeatUpTo(`<é😀\n`, size) + `"`,
		"text":    repeatUpTo("a line\n", size),
		"binary":  repeatUpTo("\x00\xff", size),
	}
	messages := []seedMessage{{source: "shop", id: "tiny", failedAt: longAgo, body: "{}"}}
	for id, body := range bodies {
		messages = append(messages, seedMessage{source: "shop", id: id, failedAt: longAgo, body: body})
	}
	for _, database := range testdb.Require(t) {
		t.Run(database.Name, func(t *testing.T) {
			dsn := database.DSN(t)
			seedInbox(t, dsn, messages...)
			overhead := allocatedBy(t, dsn, "show shop tiny --payload --json")
			for id, body := range bodies {
				allocated := allocatedBy(t, dsn, "show shop "+id+" --payload --json")
				if copies := (allocated - overhead) / float64(len(body)); copies > maxCopies {
					t.Errorf("%s: allocated %.1f times the payload, want at most %.1f", id, copies, maxCopies)
				}
			}
		})
	}
}

// allocatedBy returns the number of bytes that a command allocates.
func allocatedBy(t *testing.T, dsn, args string) float64 {
	t.Helper()
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	runDiscardingOutput(t, dsn, args)
	runtime.ReadMemStats(&after)
	return float64(after.TotalAlloc - before.TotalAlloc)
}

func runDiscardingOutput(t testing.TB, dsn, args string) {
	t.Helper()
	var stderr strings.Builder
	if status := run(t.Context(), append(strings.Fields(args), "--dsn", dsn), io.Discard, &stderr); status != 0 {
		t.Fatalf("%s: got status %d, want 0\n%s", args, status, &stderr)
	}
}

// manyValues returns a JSON array of small objects that has about size bytes.
func manyValues(size int) string {
	return "[" + repeatUpTo(`{"id":4711,"paid":true,"tags":["a",null]},`, size) + "{}]"
}

func repeatUpTo(text string, size int) string { return strings.Repeat(text, size/len(text)) }
