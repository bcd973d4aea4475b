//go:build !gc || purego || !(amd64 || arm64)

package goroutine

// Distinct reports whether concurrent goroutines have different handles.
const Distinct = false

func descriptor() uintptr { return 0 }
