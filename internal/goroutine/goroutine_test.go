package goroutine

import (
	"runtime"
	"sync"
	"testing"
)

// currentAtDepth grows the stack, so that the runtime moves it, and lets the goroutine change threads.
func currentAtDepth(depth int) Handle {
	if depth > 0 {
		return currentAtDepth(depth - 1)
	}
	runtime.Gosched()
	return Current()
}

func TestHandlesAreStableAndDistinct(t *testing.T) {
	t.Parallel()
	handles := make([]Handle, 50)
	var recorded, finished sync.WaitGroup
	recorded.Add(len(handles))
	for i := range handles {
		finished.Go(func() {
			handles[i] = Current()
			recorded.Done()
			recorded.Wait()
			if later := currentAtDepth(5000); later != handles[i] {
				t.Errorf("the handle changed from %#x to %#x", handles[i], later)
			}
		})
	}
	finished.Wait()

	seen := make(map[Handle]bool)
	for _, handle := range handles {
		seen[handle] = true
	}
	if len(seen) != len(handles) {
		t.Errorf("got %d different handles, want %d", len(seen), len(handles))
	}
}

func TestParseID(t *testing.T) {
	t.Parallel()
	for trace, want := range map[string]int64{
		"goroutine 123 [running]:":      123,
		"goroutine 4294967297 [running": 1<<32 + 1,
		"goroutine 7 gp=0xc000 m=0 mp=": 7,
		"thread main [running]:":        0,
	} {
		if got := parseID(trace); got != want {
			t.Errorf("%q: got %d, want %d", trace, got, want)
		}
	}
}

// The runtime gives the handle of a goroutine that has exited to a later one.
func TestCallerIDIsThatOfTheCaller(t *testing.T) {
	t.Parallel()
	var running Running
	check := func() {
		if got, want := running.CallerID(), ID(); got != want {
			t.Errorf("got the ID %d, want %d", got, want)
		}
	}
	onGoroutine := func(run func()) {
		var finished sync.WaitGroup
		finished.Go(run)
		finished.Wait()
	}
	onGoroutine(func() {
		running.Begin()
		defer running.End()
		check()
		onGoroutine(check)
		check()
	})
	for range 100 {
		onGoroutine(check)
	}
}
