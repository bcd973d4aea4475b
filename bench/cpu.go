package main

import (
	"fmt"
	"math"
	"os"
	"path/filepath"
	"time"

	"gorm.io/gorm"
)

// cpuTimes has the CPU time that each thread has used, by the path of its statistics. It is empty except on Linux.
type cpuTimes map[string]time.Duration

// readCPUTimes covers this process, and the processes of the local PostgreSQL server that db uses.
func readCPUTimes(db *gorm.DB) (cpuTimes, error) {
	var pids []int
	if err := db.Raw("SELECT pid FROM pg_stat_activity").Scan(&pids).Error; err != nil {
		return nil, err
	}
	times := make(cpuTimes)
	for _, pid := range append(pids, os.Getpid()) {
		threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/schedstat", pid)) // The pattern is valid.
		for _, path := range threads {
			text, _ := os.ReadFile(path) //nolint:gosec // The path is in /proc. A thread that has exited is skipped.
			var used time.Duration
			if _, err := fmt.Sscan(string(text), &used); err == nil {
				times[path] = used
			}
		}
	}
	return times, nil
}

// millisecondsSince returns NaN if the system does not report CPU times.
func (c cpuTimes) millisecondsSince(before cpuTimes) float64 {
	if len(c) == 0 {
		return math.NaN()
	}
	var total time.Duration
	for thread, used := range c {
		total += used - before[thread]
	}
	return total.Seconds() * 1000
}
