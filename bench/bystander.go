package main

import (
	"context"
	"errors"
	"runtime/pprof"
	"time"

	"golang.org/x/sync/errgroup"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// caller specifies how an application runs its queries.
type caller struct {
	name string
	run  func(query func() error) error
}

var callers = []caller{
	{name: "long-lived goroutine", run: func(query func() error) error { return query() }},
	{name: "new goroutine per query", run: onNewGoroutine},
	{name: "pprof.Do per query", run: withPprofLabels},
}

func onNewGoroutine(f func() error) error {
	var group errgroup.Group
	group.Go(f)
	return group.Wait()
}

func withPprofLabels(f func() error) (err error) {
	pprof.Do(context.Background(), pprof.Labels("route", "/orders"), func(context.Context) { err = f() })
	return err
}

// bystander measures the overhead for unrelated queries while a handler is running. The handles with and without
// the plugin share one connection.
func (b *bench) bystander() (*table, error) {
	t := &table{Title: "Unrelated queries while a handler runs", Columns: []string{
		"First, ms", "First, plugin ÷ no plugin", "Create, ms", "Create, plugin ÷ no plugin",
	}}
	return t, b.forEachSetting([]setting{{connections: 2}}, func(d *database, c *clients, _ setting) error {
		pool, err := c.gorm.DB()
		if err != nil {
			return err
		}
		plain, _, err := openPlain(postgres.New(postgres.Config{Conn: pool}), 2)
		if err != nil {
			return err
		}
		if err := placeOrder(plain, d.newEvents(1)[0]); err != nil {
			return err
		}
		first := func(db *gorm.DB, _ string) error { return db.First(&order{}, 1).Error }
		noEvents := func(n int) []string { return make([]string, n) }

		return whileHandlerRuns(c.gorm, func() error {
			for _, from := range callers {
				handles := bystanderHandles{caller: from, plain: plain, withPlugin: c.gorm}
				reads, err := handles.compare(b.size, noEvents, first)
				if err != nil {
					return err
				}
				writes, err := handles.compare(b.size, d.newEvents, placeOrder)
				if err != nil {
					return err
				}
				t.add(from.name, spreadOf(reads[0]), ratio(reads[1], reads[0]), spreadOf(writes[0]), ratio(writes[1], writes[0]))
			}
			return nil
		})
	})
}

// whileHandlerRuns calls f while a handler is blocked on another goroutine.
func whileHandlerRuns(db *gorm.DB, f func() error) error {
	started := make(chan struct{})
	release := make(chan struct{})
	returned := make(chan error, 1)
	go func() {
		_, err := idempotency.Do(db, source, newEvent(), payload, func(*gorm.DB) error {
			close(started)
			<-release
			return nil
		})
		returned <- err
	}()
	select {
	case err := <-returned:
		return err
	case <-started:
	}
	err := f()
	close(release)
	return errors.Join(err, <-returned)
}

// bystanderHandles runs the queries of one caller, without and with the plugin.
type bystanderHandles struct {
	caller            caller
	plain, withPlugin *gorm.DB
}

// compare returns the mean times of query without and with the plugin, in milliseconds.
func (h bystanderHandles) compare(n size, events func(int) []string, query func(db *gorm.DB, event string) error) (took [][]float64, err error) {
	on := func(db *gorm.DB) variant {
		return func() (float64, error) {
			round := events(n.deliveries)
			began := time.Now()
			for _, event := range round {
				err := h.caller.run(func() error { return query(db, event) })
				if err != nil {
					return 0, err
				}
			}
			return milliseconds(began) / float64(len(round)), nil
		}
	}
	// The plugin keeps state in a goroutine's labels, which other goroutines inherit. Each comparison starts without any.
	err = onNewGoroutine(func() (err error) {
		pprof.SetGoroutineLabels(context.Background())
		took, err = n.compare(on(h.plain), on(h.withPlugin))
		return err
	})
	return took, err
}
