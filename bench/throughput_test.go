package main

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"gorm.io/gorm"
)

// Each worker finishes a delivery every 125 ms, at times that coincide with neither end of the window.
func TestRateCountsOnlyTheWindow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		workers := startWorkers(t.Context(), func(string) error {
			time.Sleep(125 * time.Millisecond)
			return nil
		})
		rate := workers.eventsPerSecond(2 * time.Second)
		workers.stopping.Store(true)
		if err := workers.running.Wait(); err != nil || rate != 8*throughputWorkers {
			t.Errorf("got %v events per second, want %d; %v", rate, 8*throughputWorkers, err)
		}
	})
}

// While a scenario lasts, its transactions stay open, and the library still processes new events.
func TestScenariosLastUntilStopped(t *testing.T) {
	t.Parallel()
	b := shortBench(t, "postgres", "mariadb")
	err := b.forEachFixture([]condition{saturated}, func(s *fixture) error {
		load, err := newBackgroundLoad(s, b.batchEvents)
		if err != nil {
			return err
		}
		l := s.libraries[0]
		wantHeld := map[string]int{"quiet": 0, "batches": openBatches * b.batchEvents, "storm": 1}
		for _, current := range scenarios {
			stop, err := current.start(load, l)
			if err != nil {
				return err
			}
			err = l.withResponse(s.newEvents(1)[0])
			var committed int64
			err = errors.Join(err, l.db.Model(&order{}).Count(&committed).Error)
			if held := s.placed - int(committed); held != wantHeld[current.id] {
				t.Errorf("%s, %s: %d events are in flight, want %d", s.product.name, current.name, held, wantHeld[current.id])
			}
			if err := errors.Join(err, stop()); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		t.Error(err)
	}
}

// Hand-written duplicates block in the server, each on its own connection.
func TestRetryStormExhaustsTheHandWrittenPool(t *testing.T) {
	t.Parallel()
	err := shortBench(t, "postgres").forEachFixture([]condition{saturated}, func(s *fixture) error {
		load := &backgroundLoad{orders: &s.orderCounter}
		stop, err := load.retryStorm(s.handWritten)
		if err != nil {
			return err
		}
		deadline := time.Now().Add(time.Minute)
		for s.pools[0].Stats().InUse < throughputWorkers {
			if time.Now().After(deadline) {
				return errors.Join(errors.New("the pool still has free connections"), stop())
			}
			time.Sleep(time.Millisecond)
		}
		return stop()
	})
	if err != nil {
		t.Error(err)
	}
}

func TestScenarioReportsADeliveryThatFailsToStart(t *testing.T) {
	err := newHeldDeliveries().start(func(func()) error { return gorm.ErrInvalidDB })
	if !errors.Is(err, gorm.ErrInvalidDB) {
		t.Errorf("got error %v, want the delivery's", err)
	}
}
