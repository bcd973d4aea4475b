package main

import (
	"bytes"
	"regexp"
	"strings"
	"testing"
)

func TestRetryExplainsHowAnEventIsRetried(t *testing.T) {
	t.Parallel()
	testTool := regexp.MustCompile(`\bdeliver\b`)
	for _, args := range []string{"retry evt_1", "replay stripe evt_1 --dsn shop.db", "redeliver", "redeliver --help"} {
		var out bytes.Buffer
		status := run(t.Context(), strings.Fields(args), &out, &out)
		if status != exitFailed || !strings.Contains(out.String(), "send the event again") || testTool.Match(out.Bytes()) {
			t.Errorf("%s: got status %d, want 1 and an explanation that does not suggest deliver\n%s", args, status, &out)
		}
	}
}
