package logline_test

import (
	"context"
	"fmt"
	"log"
	"strings"
	"testing"
	"unicode/utf8"

	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/internal/logline"
)

func TestDefaultLoggerPrintsTheExactLineAtItsLevel(t *testing.T) {
	t.Parallel()
	levels := map[string]func(context.Context, logger.Interface, string, ...any){
		"info":  logline.Infof,
		"warn":  logline.Warnf,
		"error": logline.Errorf,
	}
	for level, logf := range levels {
		for _, text := range []string{"plain", "100%", "%s %d %%", "/a%20b", "%[1]s"} {
			var output strings.Builder
			logf(t.Context(), logger.New(log.New(&output, "", 0), logger.Config{LogLevel: logger.Info}), "event %d: %s", 7, text)
			if want := "\n[" + level + "] event 7: " + text + "\n"; !strings.HasSuffix(output.String(), want) {
				t.Errorf("got %q, want the suffix %q", &output, want)
			}
		}
	}
}

// lastWarning records what a logger receives.
type lastWarning struct {
	logger.Interface

	message string
	args    []any
}

func (w *lastWarning) Warn(_ context.Context, message string, args ...any) {
	w.message = message
	w.args = args
}

func TestLoggerNeedsNoFormatting(t *testing.T) {
	t.Parallel()
	var got lastWarning
	logline.Warnf(t.Context(), &got, "event %d panicked with a %T", 7, "secret")
	if got.message != "event 7 panicked with a string" || len(got.args) > 0 {
		t.Errorf("got %q with the arguments %q, want only the whole line", got.message, got.args)
	}
}

func TestLineWithAPercentSignIsCompleteInMessageAndArgument(t *testing.T) {
	t.Parallel()
	var got lastWarning
	logline.Warnf(t.Context(), &got, "event %d: %s", 7, "100% full")
	if !strings.HasPrefix(got.message, "event 7: 100%% full") || fmt.Sprint(got.args...) != "event 7: 100% full" {
		t.Errorf("got %q with the arguments %q, want the escaped line and the exact one", got.message, got.args)
	}
}

func TestLongLineKeepsItsBeginningAndItsAdvice(t *testing.T) {
	t.Parallel()
	for padding := range utf8.UTFMax { // Each cut falls on each byte of a character.
		var got lastWarning
		pad := strings.Repeat("x", padding)
		logline.Warnf(t.Context(), &got, "event 7 failed: %s; retry it", pad+strings.Repeat("😀", 1<<18)+pad)
		if len(got.message) > 9000 || !utf8.ValidString(got.message) {
			t.Fatalf("got %d bytes, want about 8 KiB of valid UTF-8", len(got.message))
		}
		hasBothEnds := strings.HasPrefix(got.message, "event 7 failed: "+pad+"😀") && strings.HasSuffix(got.message, "😀"+pad+"; retry it")
		if !hasBothEnds || !strings.Contains(got.message, " bytes omitted]") {
			t.Errorf("got %q, want both ends around a mark", got.message)
		}
	}
}
