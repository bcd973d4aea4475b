package testpg

import (
	"flag"
	"fmt"
	"testing"
)

// MainWithExamples is the TestMain of a package whose examples need PostgreSQL. It omits them if there is no server,
// because an example cannot skip itself. They cannot use SQLite, whose driver every application would then download.
func MainWithExamples(m *testing.M) {
	flag.Parse()
	if Check() != nil {
		pattern := "^Example"
		if skipped := flag.Lookup("test.skip").Value.String(); skipped != "" {
			pattern += "|" + skipped
		}
		if err := flag.Set("test.skip", pattern); err != nil {
			panic(err)
		}
	}
	m.Run()
}

// ExampleTB lets an example, which has no testing.TB, use package gormtest.
type ExampleTB struct {
	testing.TB // It is nil, so only the methods below may be called.

	cleanups []func()
}

func (tb *ExampleTB) Helper()           {}
func (tb *ExampleTB) Cleanup(fn func()) { tb.cleanups = append(tb.cleanups, fn) }

func (tb *ExampleTB) Fatal(args ...any)                 { panic(fmt.Sprint(args...)) }
func (tb *ExampleTB) Fatalf(format string, args ...any) { panic(fmt.Sprintf(format, args...)) }
func (tb *ExampleTB) Errorf(format string, args ...any) { panic(fmt.Sprintf(format, args...)) }

// RunCleanups runs the cleanup functions in reverse order, like package testing.
func (tb *ExampleTB) RunCleanups() {
	for len(tb.cleanups) > 0 {
		last := len(tb.cleanups) - 1
		cleanup := tb.cleanups[last]
		tb.cleanups = tb.cleanups[:last]
		cleanup()
	}
}
