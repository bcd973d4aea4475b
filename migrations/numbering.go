package migrations

import (
	"fmt"
	"strconv"
	"time"
)

const timestampLayout = "20060102150405" // as in goose create

// nextVersions returns the versions of count new files that run after the existing ones, which are in order.
func nextVersions(existing []gooseFile, count int, now time.Time) []string {
	var last gooseFile
	if len(existing) > 0 {
		last = existing[len(existing)-1]
	}
	sequential := len(existing) > 0 && last.digits < len(timestampLayout)

	// Timestamps end before now where possible, so that they cannot collide with a goose create that follows.
	earliest := timestampOf(now.Add(-time.Duration(count) * time.Second))

	versions := make([]string, count)
	version := last.version
	for i := range versions {
		if sequential {
			version++
		} else {
			version = max(earliest, timestampAfter(version))
		}
		versions[i] = fmt.Sprintf("%0*d", last.digits, version)
	}
	return versions
}

// timestampAfter returns the timestamp one second after version, whose seconds may exceed 59. If version is not a
// timestamp, or none can follow it, it returns the next number.
func timestampAfter(version int64) int64 {
	seconds := version % 100
	minute, err := time.Parse(timestampLayout, strconv.FormatInt(version-seconds, 10))
	next := minute.Add(time.Duration(seconds+1) * time.Second)
	if err != nil || next.Year() > 9999 {
		return version + 1
	}
	return timestampOf(next)
}

func timestampOf(at time.Time) int64 {
	version, _ := strconv.ParseInt(at.UTC().Format(timestampLayout), 10, 64) // The layout has only digits.
	return version
}
