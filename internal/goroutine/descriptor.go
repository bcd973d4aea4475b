//go:build gc && !purego && (amd64 || arm64)

package goroutine

// descriptor returns the address of the runtime's descriptor of the calling goroutine, which never moves. The address is
// only compared, so nothing depends on the descriptor's layout in a particular version of Go.
func descriptor() uintptr

func current() Handle { return Handle(descriptor()) }
