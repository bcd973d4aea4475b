package tests

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
)

// logRecorder is a GORM logger that records every line: messages with their level, and statements with their text and
// error.
type logRecorder struct {
	mu    sync.Mutex
	lines []string
}

func (r *logRecorder) LogMode(logger.LogLevel) logger.Interface { return r }

func (r *logRecorder) Info(_ context.Context, text string, args ...any) { r.record("info", text, args) }

// Warn gives the warning about lost updates the level "isolation", because it depends on the server's defaults.
// TestConcurrentHandlersBehaveAsInTransaction checks that it appears on the right servers.
func (r *logRecorder) Warn(_ context.Context, text string, args ...any) {
	level := "warn"
	if strings.Contains(text, "which allows lost updates") {
		level = "isolation"
	}
	r.record(level, text, args)
}

func (r *logRecorder) Error(_ context.Context, text string, args ...any) {
	r.record("error", text, args)
}

func (r *logRecorder) Trace(_ context.Context, _ time.Time, statement func() (string, int64), err error) {
	text, _ := statement()
	r.record("trace", "%s: %v", []any{text, err})
}

func (r *logRecorder) record(level, format string, args []any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lines = append(r.lines, level+" "+fmt.Sprintf(format, args...))
}

// linesAt returns the lines that start with one of these levels.
func (r *logRecorder) linesAt(levels ...string) []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(r.lines), func(line string) bool {
		return !slices.ContainsFunc(levels, func(level string) bool { return strings.HasPrefix(line, level+" ") })
	})
}

// observationRecorder records the calls to Config.Observe.
type observationRecorder struct {
	mu  sync.Mutex
	all []idempotency.Observation
}

func (r *observationRecorder) add(_ context.Context, observation idempotency.Observation) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.all = append(r.all, observation)
}

func (r *observationRecorder) ofKind(kind idempotency.Kind) []idempotency.Observation {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(r.all), func(o idempotency.Observation) bool { return o.Kind != kind })
}

// assertWarnings checks that there is one warning for each text, in order, and no other.
func assertWarnings(t *testing.T, logs *logRecorder, texts ...string) {
	t.Helper()
	if warnings := logs.linesAt("warn"); !slices.EqualFunc(warnings, texts, strings.Contains) {
		t.Errorf("got the warnings %q, want one for each of %q", warnings, texts)
	}
}

// assertErrorsLogged is assertWarnings for the level Error.
func assertErrorsLogged(t *testing.T, logs *logRecorder, texts ...string) {
	t.Helper()
	if lines := logs.linesAt("error"); !slices.EqualFunc(lines, texts, strings.Contains) {
		t.Errorf("got the errors %q, want one for each of %q", lines, texts)
	}
}
