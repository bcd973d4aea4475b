package memdir

import (
	"os"
	"syscall"
)

// memoryDir returns a directory on an in-memory file system, or "" if there is none with enough space for a server.
// A database has hundreds of small files, so copying one took 15 ms in memory and 70 ms on disk, even without fsync.
func memoryDir() string {
	const (
		dir          = "/dev/shm"
		minFreeBytes = 2 << 30 // A container has only 64 MB by default.
	)
	if os.Getenv("TMPDIR") != "" {
		return "" // The user has chosen where temporary files go.
	}
	var stat syscall.Statfs_t
	if err := syscall.Statfs(dir, &stat); err != nil {
		return ""
	}
	freeBytes := float64(stat.Bavail) * float64(stat.Bsize)
	if freeBytes < minFreeBytes {
		return ""
	}
	return dir
}
