// Package goroutine identifies goroutines without reading their stacks.
//
// The package imports nothing.
package goroutine

// Handle identifies a goroutine for as long as it runs. A later goroutine may get the same handle.
type Handle uintptr

// Current returns the handle of the calling goroutine. If [Distinct] is false, all goroutines have the same handle.
func Current() Handle { return Handle(descriptor()) }
