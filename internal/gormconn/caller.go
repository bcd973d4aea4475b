package gormconn

import (
	"fmt"
	"iter"
	"runtime"
	"slices"
	"strings"
)

// ours are the packages whose frames stand between a statement and the line that asked for it.
var ours = []string{
	"runtime.", "database/sql.", "gorm.io/gorm.", "gorm.io/gorm/", "gorm.io/driver/",
	"github.com/gorm-idempotency/idempotency.", "github.com/gorm-idempotency/idempotency/internal/inside.",
	"github.com/gorm-idempotency/idempotency/internal/txpool.", "github.com/gorm-idempotency/idempotency/internal/gormconn.",
}

// Callers is the stack of the current statement, for Line.
func Callers() []uintptr {
	counters := make([]uintptr, 64)
	return counters[:runtime.Callers(2, counters)]
}

// Line is the line outside of GORM and this library that a statement comes from.
func Line(callers []uintptr) string {
	for line := range Lines(callers) {
		return line
	}
	return ""
}

// Lines yields the lines outside of GORM and this library, innermost first.
func Lines(callers []uintptr) iter.Seq[string] {
	return func(yield func(string) bool) {
		frames := runtime.CallersFrames(callers)
		for more := true; more; {
			var frame runtime.Frame
			frame, more = frames.Next()
			if !isOurs(frame) && frame.File != "" && !yield(fmt.Sprintf("%s:%d", frame.File, frame.Line)) {
				return
			}
		}
	}
}

func isOurs(frame runtime.Frame) bool {
	return !strings.HasSuffix(frame.File, "_test.go") &&
		slices.ContainsFunc(ours, func(prefix string) bool { return strings.HasPrefix(frame.Function, prefix) })
}

// CalledBy reports whether one of functions is among the nearest callers.
func CalledBy(depth int, functions ...string) bool {
	counters := make([]uintptr, depth)
	frames := runtime.CallersFrames(counters[:runtime.Callers(3, counters)])
	for {
		frame, more := frames.Next()
		if slices.Contains(functions, frame.Function) {
			return true
		}
		if !more {
			return false
		}
	}
}

// CachesStatement reports whether a statement is prepared for GORM's cache, which keeps it for everybody.
func CachesStatement() bool { return CalledBy(24, "gorm.io/gorm.(*PreparedStmtDB).prepare") }

// PassesBy is why such a statement is refused in a handler.
const PassesBy = "with PrepareStmt, Statement.ConnPool leads past the handler's transaction; use tx.Exec, or idempotency.Tx(tx)"
