package gormtest

import (
	"fmt"
	"regexp"
	"runtime"
	"runtime/pprof"
	"slices"
	"strings"
)

// others are the packages, with those below them, that stand between a request and the line of the user's code that
// asked for it.
var others = []string{
	"runtime", "internal", "sync", "syscall", "time", "io", "os", "net", "context", "testing", "database/sql", "encoding", "reflect", "regexp",
	"gorm.io/gorm", "gorm.io/driver", "github.com/jackc",
	"github.com/go-sql-driver", "github.com/mattn/go-sqlite3", "modernc.org", "github.com/libtnb/sqlite", "github.com/glebarez", "github.com/ncruces",
}

// library is the folder of this module. The module's code is told by its files, because a function literal that the
// compiler has copied into the user's function has a name of the user's package.
var library = func() string {
	_, file, _, _ := runtime.Caller(0)
	return strings.TrimSuffix(file, "gormtest/caller.go")
}()

func isTheirs(function, file string) bool {
	return strings.Contains(file, "_test.go") || !strings.HasPrefix(file, library) && !slices.ContainsFunc(others, func(name string) bool {
		rest, found := strings.CutPrefix(function, name)
		return found && (rest[0] == '.' || rest[0] == '/')
	})
}

// caller is the innermost line of the user's code, "" if there is none.
func caller() string {
	counters := make([]uintptr, 96)
	frames := runtime.CallersFrames(counters[:runtime.Callers(2, counters)])
	for {
		frame, more := frames.Next()
		if frame.File != "" && isTheirs(frame.Function, frame.File) {
			return fmt.Sprintf("%s:%d", frame.File, frame.Line)
		}
		if !more {
			return ""
		}
	}
}

// profileFrame is a line of a goroutine profile: an address, a function with an offset, a file and a line.
var profileFrame = regexp.MustCompile(`(?m)^#\s+0x[0-9a-f]+\s+(\S+)\+0x[0-9a-f]+\s+(.+:\d+)$`)

// running finds the goroutines with this label, and returns the innermost lines of the user's code. Goroutines inherit
// the labels of the one that starts them. One without such a line is a driver's or an HTTP client's, for its
// connections.
func running(label string) (lines []string) {
	var profile strings.Builder
	_ = pprof.Lookup("goroutine").WriteTo(&profile, 1) // a Builder takes everything
	for goroutine := range strings.SplitSeq(profile.String(), "\n\n") {
		if !strings.Contains(goroutine, label) {
			continue
		}
		for _, frame := range profileFrame.FindAllStringSubmatch(goroutine, -1) {
			if isTheirs(frame[1], frame[2]) {
				lines = append(lines, frame[2])
				break
			}
		}
	}
	slices.Sort(lines)
	return slices.Compact(lines)
}
