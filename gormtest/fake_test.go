package gormtest

import (
	"context"
	"fmt"
	"runtime"
	"slices"
	"sync"
	"testing"
)

// fakeTest is a testing.TB that collects failures instead of reporting them.
type fakeTest struct {
	testing.TB // It is nil, so a method that is not overridden panics.

	errors   []string
	logs     []string
	cleanups []func()
}

func (f *fakeTest) Helper()                  {}
func (f *fakeTest) Context() context.Context { return context.Background() }
func (f *fakeTest) Cleanup(fn func())        { f.cleanups = append(f.cleanups, fn) }

func (f *fakeTest) Logf(format string, args ...any) {
	f.logs = append(f.logs, fmt.Sprintf(format, args...))
}

func (f *fakeTest) Errorf(format string, args ...any) {
	f.errors = append(f.errors, fmt.Sprintf(format, args...))
}

func (f *fakeTest) Fatalf(format string, args ...any) {
	f.Errorf(format, args...)
	runtime.Goexit()
}

// run calls fn in its own goroutine, which Fatalf may exit, and then runs the cleanups.
func (f *fakeTest) run(fn func()) {
	var group sync.WaitGroup
	group.Go(fn)
	group.Wait()
	for _, cleanup := range slices.Backward(f.cleanups) {
		cleanup()
	}
}
