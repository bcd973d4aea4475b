package main

import (
	"os"
	"path/filepath"
	"runtime"
	"syscall"
	"testing"
)

// withoutRoot calls fn with file permissions enforced, which they are not for root. It changes the file system user of
// only the current thread.
func withoutRoot(fn func()) {
	const nobody = 65534
	if os.Geteuid() == 0 {
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		_, _, _ = syscall.RawSyscall(syscall.SYS_SETFSUID, nobody, 0, 0)
		defer func() { _, _, _ = syscall.RawSyscall(syscall.SYS_SETFSUID, 0, 0, 0) }()
	}
	fn()
}

func chmod(t *testing.T, path string, mode os.FileMode) {
	t.Helper()
	if err := os.Chmod(path, mode); err != nil {
		t.Fatal(err)
	}
}

func TestSQLiteFilePermissions(t *testing.T) {
	onSQLite(t, func(t *testing.T) {
		for name, c := range map[string]struct {
			journalMode     string
			file, directory os.FileMode
			parameters      string

			// These are the errors of the commands that read and of one that writes. "" is success.
			reading, writing string
		}{
			"unreadable":              {"DELETE", 0o000, 0o777, "", "permission denied", "permission denied"},
			"read-only":               {"DELETE", 0o444, 0o777, "", "", "the file is read-only"},
			"read-only WAL":           {"WAL", 0o444, 0o777, "", "read-only for this user and in WAL mode|immutable=1", "the file is read-only"},
			"immutable":               {"WAL", 0o444, 0o555, "?immutable=1", "", "the DSN is read-only"},
			"read-only directory":     {"DELETE", 0o666, 0o555, "", "", "write access to the database's directory"},
			"read-only WAL directory": {"WAL", 0o666, 0o555, "", "write access to the database's directory", "write access to the database's directory"},
		} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				dir := t.TempDir()
				path := filepath.Join(dir, "shop.db")
				createDatabase(t, path, c.journalMode)
				before := snapshot(t, dir)
				chmod(t, filepath.Dir(dir), 0o755)
				chmod(t, path, c.file)
				chmod(t, dir, c.directory)
				readingStatus := 0
				if c.reading != "" {
					readingStatus = exitFailed
				}
				withoutRoot(func() {
					runSteps(t, path+c.parameters, stepsFor(readingCommands, readingStatus, c.reading))
					runSteps(t, path+c.parameters, []step{{"", "forget shop evt_1 --yes", exitFailed, c.writing}})
				})
				chmod(t, dir, 0o700)
				chmod(t, path, 0o600)
				requireUnchanged(t, dir, before)
			})
		}
	})
}
