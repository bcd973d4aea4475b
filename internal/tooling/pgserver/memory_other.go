//go:build unix && !linux

package pgserver

// memoryFolder knows of none.
func memoryFolder() string { return "" }
