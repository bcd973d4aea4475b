package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// setting specifies how deliveries reach the server.
type setting struct {
	connections int
	delay       time.Duration // delay is the simulated round-trip time.
}

func (s setting) String() string {
	text := fmt.Sprintf("%d connections", s.connections)
	if s.connections == 1 {
		text = "1 connection"
	}
	if s.delay > 0 {
		text += fmt.Sprintf(", %v ms of delay", s.delay.Seconds()*1000)
	}
	return text
}

// forEachSetting calls measure for each setting on one new database, and then verifies the number of orders.
func (b *bench) forEachSetting(settings []setting, measure func(*database, *clients, setting) error) error {
	ctx := context.Background()
	server, err := b.postgres()
	if err != nil {
		return err
	}
	d, err := server.create(ctx)
	if err != nil {
		return err
	}
	defer d.pool.Close()
	for _, s := range settings {
		c, err := d.open(ctx, s)
		if err != nil {
			return err
		}
		err = measure(d, c, s)
		c.close()
		if err != nil {
			return err
		}
	}
	return d.check(d.pool.QueryRow(ctx, countOrders))
}

// joined measures a handler's write that reaches the transaction only through the context, as in code that has no tx.
// The first 60 such writes each get a savepoint.
func (b *bench) joined() (*table, error) {
	t := &table{Title: "Writes that join through the context", Columns: []string{"using tx, ms", "using the context ÷ using tx"}}
	return t, b.forEachSetting([]setting{{connections: 1, delay: networkDelay}}, func(d *database, c *clients, _ setting) error {
		writes := func(db *gorm.DB, handle func(tx *gorm.DB) *gorm.DB) variant {
			return func() (took float64, err error) {
				_, err = idempotency.Do(db, source, newEvent(), payload, func(tx *gorm.DB) error {
					took, err = meanLatency(1, d.newEvents(min(b.deliveries, 60)), func(event string) error { return placeOrder(handle(tx), event) })
					return err
				})
				return took, err
			}
		}
		onTx := func(tx *gorm.DB) *gorm.DB { return tx }
		for _, client := range []struct {
			name string
			db   *gorm.DB
		}{{name: "PostgreSQL", db: c.gorm}, {name: "PostgreSQL pipelined", db: c.pipelined}} {
			byContext := func(tx *gorm.DB) *gorm.DB { return client.db.WithContext(tx.Statement.Context) }
			took, err := b.compare(writes(client.db, onTx), writes(client.db, byContext))
			if err != nil {
				return err
			}
			t.add(rowName(client.name, network), spreadOf(took[0]), ratio(took[1], took[0]))
		}
		return nil
	})
}

func (b *bench) allocations() (*table, error) {
	t := &table{Title: "Allocations of a new event with a response", Columns: []string{
		"bare", "library − bare", "pipelined − bare",
	}}
	return t, b.forEachSetting([]setting{{connections: 1}}, func(d *database, c *clients, s setting) error {
		counted := func(deliver deliverFunc) variant {
			return func() (float64, error) {
				var failed error
				count := testing.AllocsPerRun(b.deliveries, func() { failed = errors.Join(failed, deliver(d.newEvents(1)[0])) })
				return count, failed
			}
		}
		counts, err := b.compare(counted(bare(c.gorm)), counted(defaultHandler.library(c.gorm)), counted(defaultHandler.library(c.pipelined)))
		if err != nil {
			return err
		}
		t.add(s.String(), spreadOf(counts[0]), difference(counts[1], counts[0]), difference(counts[2], counts[0]))
		return nil
	})
}

// storage measures the disk usage per key. It uses eight connections, because a page needs room for the responses of
// all keys that are claimed on it concurrently.
func (b *bench) storage() (*table, error) {
	t := &table{Title: fmt.Sprintf("Disk usage of %s keys with a response", thousands(b.keys)), Columns: []string{
		"bytes per key", "minimal table, bytes per key", "HOT updates, %",
	}}
	for _, size := range []int{60, 300, 900, 1500} {
		err := b.forEachSetting([]setting{{connections: 8}}, func(d *database, c *clients, s setting) error {
			h := handler{response: incompressible(size)}
			for _, deliver := range []deliverFunc{h.library(c.gorm), h.onPgx(c.pgx)} {
				if _, err := meanLatency(s.connections, d.newEvents(b.keys), deliver); err != nil {
					return err
				}
			}
			c.close() // A connection flushes its statistics when it closes.
			ours, err := d.storage("idempotency%", b.keys)
			if err != nil {
				return err
			}
			handWritten, err := d.storage("webhook%", b.keys)
			t.add(fmt.Sprintf("responses of %s bytes", thousands(size)), exactly(ours.bytes), exactly(handWritten.bytes), exactly(ours.hot))
			return err
		})
		if err != nil {
			return nil, err
		}
	}
	return t, nil
}

// incompressible returns a random JSON string of the given size in bytes.
func incompressible(size int) json.RawMessage {
	var text strings.Builder
	for text.Len() < size {
		text.WriteString(newEvent())
	}
	return json.RawMessage(`"` + text.String()[:size-2] + `"`)
}
