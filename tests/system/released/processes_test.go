package released

import (
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"sync"
	"testing"
)

// eachVersionPair runs a test for each release together with the checkout, in both orders, on a new database each time.
func eachVersionPair(t *testing.T, test func(t *testing.T, first, second process)) {
	t.Parallel()
	for _, v := range released {
		for _, pair := range [][2]version{{v, head}, {head, v}} {
			t.Run(pair[0].name+" before "+pair[1].name, func(t *testing.T) {
				t.Parallel()
				db := newPostgres(t)
				test(t, process{t: t, version: pair[0], db: db}, process{t: t, version: pair[1], db: db})
			})
		}
	}
}

// Each version immediately detects the other's in-flight claims, without blocking on a database lock.
func TestClaimsAreVisibleAcrossVersions(t *testing.T) {
	eachVersionPair(t, func(t *testing.T, first, second process) {
		first.run("migrate")
		second.run("migrate")
		holder := first.command("hold")
		holder.Stderr = os.Stderr
		release, err := holder.StdinPipe()
		requireNoError(t, err)
		printed, err := holder.StdoutPipe()
		requireNoError(t, errors.Join(err, holder.Start()))
		_, err = io.ReadFull(printed, make([]byte, len("claimed\n")*4))
		requireNoError(t, err)
		requireSame(t, strings.Repeat("in flight\n", 16), second.run("try"))
		requireNoError(t, errors.Join(release.Close(), holder.Wait()))
		requireSame(t, strings.Repeat("replayed\n", 16), second.run("try"))
	})
}

// Transactions that each claim several events, in any order, do not deadlock.
func TestBatchesDoNotDeadlock(t *testing.T) {
	eachVersionPair(t, func(t *testing.T, first, second process) {
		first.run("migrate")
		second.run("migrate")
		var group sync.WaitGroup
		for seed := range 3 {
			for i, p := range []process{first, second} {
				group.Go(func() {
					if _, err := output(p.command("batches", fmt.Sprint(2*seed+i))); err != nil {
						t.Errorf("%s: %v", p.name, err)
					}
				})
			}
		}
		group.Wait()
		var effects, events int
		requireNoError(t, first.db.Raw("SELECT count(*), count(DISTINCT event) FROM effects").Row().Scan(&effects, &events))
		if effects != events || events != 200 {
			t.Errorf("got %d rows for %d events, want 200 of each", effects, events)
		}
	})
}
