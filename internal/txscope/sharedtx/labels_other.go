//go:build !gc

package sharedtx

import "unsafe"

// Another compiler's runtime has no labels to compare: goroutines are not followed.

func goroutineLabels() unsafe.Pointer { return nil }

func setGoroutineLabels(unsafe.Pointer) {}
