package main

import (
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// alarm is a timer with microsecond precision. In an idle process, Go's timers rely on the network poller, which waits
// for whole milliseconds on Linux: 0.25 ms would become 1.1 ms.
type alarm struct {
	timer *os.File // timer is nil if the kernel provides no timerfd.
	fd    int
}

func newAlarm() *alarm {
	fd, err := unix.TimerfdCreate(unix.CLOCK_MONOTONIC, unix.TFD_NONBLOCK|unix.TFD_CLOEXEC)
	if err != nil {
		return &alarm{}
	}
	return &alarm{timer: os.NewFile(uintptr(fd), "timer"), fd: fd}
}

func (a *alarm) wait(d time.Duration) {
	if d <= 0 {
		return
	}
	due := unix.ItimerSpec{Value: unix.NsecToTimespec(d.Nanoseconds())}
	if a.timer == nil || unix.TimerfdSettime(a.fd, 0, &due, nil) != nil {
		time.Sleep(d)
		return
	}
	var expirations [8]byte
	_, _ = a.timer.Read(expirations[:]) // On failure, the packet merely arrives early.
}

func (a *alarm) close() {
	if a.timer != nil {
		_ = a.timer.Close()
	}
}
