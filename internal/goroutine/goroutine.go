// Package goroutine identifies goroutines. It imports only the standard library.
package goroutine

import (
	"runtime"
	"strconv"
	"strings"
	"sync/atomic"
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

// Running remembers the ID of one goroutine between its calls of Begin and End. No other goroutine has its handle meanwhile.
type Running struct {
	handle atomic.Uint64

	// id is 0 until that goroutine needs it. No other goroutine uses the field.
	id int64
}

// Begin records the calling goroutine, which must call End before it exits. It may be called only once.
func (r *Running) Begin() { r.handle.Store(uint64(Current())) }

// End forgets the goroutine.
func (r *Running) End() { r.handle.Store(0) }

// IsCaller reports whether the calling goroutine is the recorded one.
func (r *Running) IsCaller() bool { return Handle(r.handle.Load()) == Current() }

// CallerID is [ID], but formats only one stack trace for all calls on the recorded goroutine.
func (r *Running) CallerID() int64 {
	if !r.IsCaller() {
		return ID()
	}
	if r.id == 0 {
		r.id = ID()
	}
	return r.id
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
