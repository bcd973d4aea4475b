//go:build !linux

package main

import "time"

// alarm uses Go's timers, which are precise enough on other systems.
type alarm struct{}

func newAlarm() *alarm { return &alarm{} }

func (*alarm) wait(d time.Duration) {
	if d > 0 {
		time.Sleep(d)
	}
}

func (*alarm) close() {}
