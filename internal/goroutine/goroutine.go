// Package goroutine identifies goroutines. It imports only the standard library.
package goroutine

import (
	"runtime"
	"strconv"
	"strings"
)

// Handle identifies a goroutine for as long as it runs. A later goroutine may get the same handle.
type Handle uint64

// Current returns the handle of the calling goroutine. On amd64 and arm64 it takes a few instructions. Elsewhere, and
// with the build tag purego, it calls [ID].
func Current() Handle { return current() }

// ID returns the number of the calling goroutine, which is never reused, or 0 if that is unknown. It formats a stack
// trace, which takes tens of microseconds.
func ID() int64 {
	var buffer [32]byte
	length := runtime.Stack(buffer[:], false)
	return parseID(string(buffer[:length]))
}

// parseID reads the start of a stack trace, such as "goroutine 123 [running]:". A server can start more goroutines than
// an int can count on a 32-bit platform.
func parseID(trace string) int64 {
	_, rest, _ := strings.Cut(trace, " ")
	digits, _, _ := strings.Cut(rest, " ")
	id, _ := strconv.ParseInt(digits, 10, 64)
	return id
}

// CanIdentify reports whether the calling goroutine has an ID and a handle.
func CanIdentify() bool { return ID() > 0 && Current() != 0 }
