//go:build gc

package sharedtx

import "unsafe"

// The runtime keeps these two for others than itself: see go.dev/issue/67401. What is behind the pointer is not looked
// at.

//go:linkname goroutineLabels runtime/pprof.runtime_getProfLabel
func goroutineLabels() unsafe.Pointer

//go:linkname setGoroutineLabels runtime/pprof.runtime_setProfLabel
func setGoroutineLabels(labels unsafe.Pointer)
