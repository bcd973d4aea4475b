package lineage

import (
	"runtime"
	"strings"
)

// Origin identifies the function that a goroutine was started with. The zero value is unknown.
type Origin uintptr

// CurrentOrigin returns the origin of the calling goroutine. It does not allocate, since every delivery calls it.
func CurrentOrigin() Origin {
	var frames [256]uintptr
	depth := runtime.Callers(0, frames[:])
	if depth == len(frames) { // The stack may be truncated.
		return 0
	}
	return Origin(frames[depth-2]) // The last frame is runtime.goexit.
}

// ServesRequest reports whether an HTTP server started the goroutine.
func (o Origin) ServesRequest() bool {
	name := o.name()
	return strings.HasPrefix(name, "net/http.") ||
		strings.HasPrefix(name, "net/http/") ||
		strings.HasPrefix(name, "golang.org/x/net/http2.")
}

// ServesStream reports whether net/http's HTTP/2 server started the goroutine.
func (o Origin) ServesStream() bool { return strings.HasPrefix(o.name(), "net/http/internal/http2.") }

func (o Origin) name() string { return runtime.FuncForPC(uintptr(o) - 1).Name() }
