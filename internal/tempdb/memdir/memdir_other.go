//go:build !linux

package memdir

// memoryDir returns "", because no in-memory file system is known on this platform.
func memoryDir() string { return "" }
