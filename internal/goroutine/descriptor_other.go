//go:build !gc || purego || !(amd64 || arm64)

package goroutine

func current() Handle { return Handle(ID()) }
