package main

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"
	"unsafe"
)

func TestDeliverAsksOnATerminal(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		flags        []string
		reply        string
		hidesStderr  bool
		wantRequests int64
	}{
		"declined":             {flags: words("--id", "evt_1"), reply: "n\n"},
		"declined by default":  {flags: words("--body", payloadFile(t, "{}")), reply: "\n"},
		"confirmed":            {flags: words("--id", "evt_1"), reply: "y\n", wantRequests: 1},
		"--yes":                {flags: words("--id", "evt_1", "--yes"), reply: "n\n", wantRequests: 1},
		"no warning":           {reply: "n\n", wantRequests: 1},
		"redirected stderr":    {flags: words("--id", "evt_1"), reply: "n\n", hidesStderr: true},
		"script with a new ID": {flags: words("--body", payloadFile(t, "{}")), reply: "n\n", hidesStderr: true, wantRequests: 1},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var requests atomic.Int64
			server := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { requests.Add(1) }))
			defer server.Close()
			terminal := openTerminal(t, c.reply)
			command := newDeliver()
			command.SilenceUsage = true
			command.SetArgs(slices.Concat(words(server.URL, "--sender", "github", "--secret", secret, "--times", "1"), c.flags))
			command.SetIn(terminal)
			command.SetOut(io.Discard)
			command.SetErr(terminal)
			if c.hidesStderr {
				command.SetErr(io.Discard)
			}
			err := command.ExecuteContext(t.Context())
			if requests.Load() != c.wantRequests || (err == nil) != (c.wantRequests > 0) {
				t.Errorf("got %d requests and error %v, want %d, and an error only if there are none", requests.Load(), err, c.wantRequests)
			}
		})
	}
}

// openTerminal returns a new pseudo-terminal on which a user has typed some input.
func openTerminal(t *testing.T, input string) *os.File {
	t.Helper()
	open := func(name string) *os.File {
		file, err := os.OpenFile(name, os.O_RDWR|syscall.O_NOCTTY, 0)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = file.Close() })
		return file
	}
	keyboard := open("/dev/ptmx")
	ioctl := func(request uintptr) (value uint32) {
		if _, _, errno := syscall.Syscall(syscall.SYS_IOCTL, keyboard.Fd(), request, uintptr(unsafe.Pointer(&value))); errno != 0 {
			t.Fatal(errno)
		}
		return value
	}
	ioctl(syscall.TIOCSPTLCK) // Zero unlocks the terminal.
	terminal := open(fmt.Sprint("/dev/pts/", ioctl(syscall.TIOCGPTN)))
	if _, err := keyboard.WriteString(input); err != nil {
		t.Fatal(err)
	}
	return terminal
}
