// Package memdir finds a place for the files of a temporary database server. It imports only the standard library.
package memdir

import (
	"cmp"
	"os"
)

// OrTemp returns a directory on an in-memory file system, or the temporary directory if there is no suitable one.
func OrTemp() string { return cmp.Or(memoryDir(), os.TempDir()) }
