// Package logline writes the library's messages to GORM's logger. It formats them first, because many loggers do not:
// GORM's own for slog attaches the arguments as data, which would expose a value that the message names only by its type,
// and some adapters drop them. It also limits the length of a message.
//
// The package may import only GORM and the standard library.
package logline

import (
	"context"
	"fmt"
	"strings"

	"gorm.io/gorm/logger"
)

// Infof logs a message at the level Info.
func Infof(ctx context.Context, log logger.Interface, format string, args ...any) {
	write(ctx, log.Info, fmt.Sprintf(format, args...))
}

// Warnf logs a message at the level Warn.
func Warnf(ctx context.Context, log logger.Interface, format string, args ...any) {
	write(ctx, log.Warn, fmt.Sprintf(format, args...))
}

// Errorf logs a message at the level Error.
func Errorf(ctx context.Context, log logger.Interface, format string, args ...any) {
	write(ctx, log.Error, fmt.Sprintf(format, args...))
}

// write passes a line as the message, which a logger may take for a format.
//
// A line with percent signs is escaped. It is also passed as an argument, for which %.0s prints nothing: some loggers format
// only if there is an argument, and those that never do then have the exact line in their data.
func write(ctx context.Context, log func(context.Context, string, ...any), line string) {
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
