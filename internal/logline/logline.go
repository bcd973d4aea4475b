// Package logline writes the library's messages to GORM's logger. It formats them first, because many loggers do not:
// GORM's own for slog attaches the arguments as data, which would expose a value that the message names only by its type,
// and some adapters drop them.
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
	if !strings.Contains(line, "%") {
		log(ctx, line)
		return
	}
	log(ctx, strings.ReplaceAll(line, "%", "%%")+"%.0s", line)
}
