package gormconn

import (
	"fmt"
	"iter"
	"runtime"
	"slices"
	"strings"
)

// libraryPrefixes are the packages whose frames stand between a statement and the line that asked for it.
var libraryPrefixes = []string{
	"runtime.", "database/sql.", "gorm.io/gorm.", "gorm.io/gorm/", "gorm.io/driver/",
	"github.com/gorm-idempotency/idempotency.", "github.com/gorm-idempotency/idempotency/internal/txscope.",
	"github.com/gorm-idempotency/idempotency/internal/txscope/sharedtx.", "github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn.",
}

// Callers is the stack of the current statement, for Line.
func Callers() []uintptr {
	counters := make([]uintptr, 64)
	return counters[:runtime.Callers(2, counters)]
}

// Line is the line outside of GORM and this library that a statement comes from.
func Line(callers []uintptr) string {
	for frame := range framesOf(callers) {
		if !isLibraryFrame(frame) {
			return position(frame)
		}
	}
	return ""
}

// gormEntryPoints are the functions through which GORM sends every statement and begins every transaction.
var gormEntryPoints = []string{"gorm.io/gorm.(*processor).Execute", "gorm.io/gorm.(*DB).Begin"}

// CallLines returns the application's lines on a statement's stack, innermost first. They start at the call of GORM, if
// there is one, so plugins that wrap its callbacks or its pool do not change them.
func CallLines(callers []uintptr) (lines []string) {
	passedGORM := false
	for frame := range framesOf(callers) {
		switch {
		case !passedGORM && slices.Contains(gormEntryPoints, frame.Function):
			passedGORM = true
			lines = nil
		case !isLibraryFrame(frame):
			lines = append(lines, position(frame))
		}
	}
	return lines
}

// CallLine returns the first of CallLines, or "".
func CallLine(callers []uintptr) string {
	if lines := CallLines(callers); len(lines) > 0 {
		return lines[0]
	}
	return ""
}

func framesOf(callers []uintptr) iter.Seq[runtime.Frame] {
	return func(yield func(runtime.Frame) bool) {
		frames := runtime.CallersFrames(callers)
		for more := true; more; {
			var frame runtime.Frame
			frame, more = frames.Next()
			if frame.File != "" && !yield(frame) {
				return
			}
		}
	}
}

func position(frame runtime.Frame) string { return fmt.Sprintf("%s:%d", frame.File, frame.Line) }

func isLibraryFrame(frame runtime.Frame) bool {
	return !strings.HasSuffix(frame.File, "_test.go") &&
		slices.ContainsFunc(libraryPrefixes, func(prefix string) bool { return strings.HasPrefix(frame.Function, prefix) })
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

// ReasonBypassesTx is why such a statement is refused in a handler.
const ReasonBypassesTx = "with PrepareStmt, Statement.ConnPool leads past the handler's transaction; use tx.Exec, or idempotency.Tx(tx)"
