package sharedtx

import "unsafe"

// The runtime keeps these two functions available to external packages: see go.dev/issue/67401. This package only
// compares the pointer, and never dereferences it.

//go:linkname goroutineLabels runtime/pprof.runtime_getProfLabel
func goroutineLabels() unsafe.Pointer

//go:linkname setGoroutineLabels runtime/pprof.runtime_setProfLabel
func setGoroutineLabels(labels unsafe.Pointer)
