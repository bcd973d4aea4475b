package pgserver

import (
	"os"
	"syscall"
)

// memoryFolder returns a folder whose files are in memory, or "" if there is no room for a server's. Measured, copying
// a database takes 15 ms there and 70 on a disk, though nothing is synced: it is the hundreds of small files.
//
// Who sets TMPDIR has said where temporary files go. A container's /dev/shm has 64 MB unless somebody wants more.
func memoryFolder() string {
	const folder, room = "/dev/shm", 2 << 30
	var system syscall.Statfs_t
	if os.Getenv("TMPDIR") != "" || syscall.Statfs(folder, &system) != nil || system.Bavail < room/uint64(system.Bsize) {
		return ""
	}
	return folder
}
