package idempotencygrpc

import (
	"context"
	"fmt"
	"strings"

	"gorm.io/gorm/logger"
)

// These functions format a message before GORM's logger gets it, because many loggers do not. They match the root
// module's internal package logline, which this module cannot import.

func infof(ctx context.Context, log logger.Interface, format string, args ...any) {
	writeLog(ctx, log.Info, fmt.Sprintf(format, args...))
}

func warnf(ctx context.Context, log logger.Interface, format string, args ...any) {
	writeLog(ctx, log.Warn, fmt.Sprintf(format, args...))
}

func errorf(ctx context.Context, log logger.Interface, format string, args ...any) {
	writeLog(ctx, log.Error, fmt.Sprintf(format, args...))
}

// writeLog escapes a line with percent signs. It also passes that line as an argument, for which %.0s prints nothing,
// because some loggers format only if there is one.
func writeLog(ctx context.Context, log func(context.Context, string, ...any), line string) {
	line = shorten(line)
	if !strings.Contains(line, "%") {
		log(ctx, line)
		return
	}
	log(ctx, strings.ReplaceAll(line, "%", "%%")+"%.0s", line)
}

// A long line keeps this many bytes of its beginning, which names the event, and of its end, which may have advice.
const (
	headBytes = 6 << 10
	tailBytes = 2 << 10
)

// shorten omits the middle of a long line. An error of the application can have any length.
func shorten(line string) string {
	if len(line) <= headBytes+tailBytes {
		return line
	}
	head := strings.ToValidUTF8(line[:headBytes], "") // A cut may have split a character.
	tail := strings.ToValidUTF8(line[len(line)-tailBytes:], "")
	return fmt.Sprintf("%s [%d bytes omitted] %s", head, len(line)-len(head)-len(tail), tail)
}
