//go:build !gc

package sharedtx

import "unsafe"

// Other compilers' runtimes do not expose profiler labels, so goroutines are not tracked.

func goroutineLabels() unsafe.Pointer { return nil }

func setGoroutineLabels(unsafe.Pointer) {}
