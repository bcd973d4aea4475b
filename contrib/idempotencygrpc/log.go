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
	if !strings.Contains(line, "%") {
		log(ctx, line)
		return
	}
	log(ctx, strings.ReplaceAll(line, "%", "%%")+"%.0s", line)
}
