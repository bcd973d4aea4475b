package main

import (
	"fmt"
	"os"
	"os/exec"
	"slices"
	"testing"
	"time"

	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/examples/shop"
	"github.com/gorm-idempotency/idempotency/gormtest"
)

// TestMain lets the test binary act as the consumer process.
func TestMain(m *testing.M) {
	if os.Getenv("TEST_CONSUMER") == "" {
		os.Exit(m.Run())
	}
	db, err := shop.Open(idempotency.Config{})
	if err != nil {
		fmt.Println(err)
		os.Exit(1)
	}
	for batch := range slices.Chunk(imports(totalMessages), batchSize) {
		consumeBatch(db, batch)
	}
}

const (
	totalMessages = 10_000
	batchSize     = 250
)

// The process is killed in the middle of a batch, and all messages are redelivered to its successor.
func TestKilledConsumerPlacesEachOrderOnce(t *testing.T) {
	t.Parallel()
	dsn := gormtest.DSN(t)
	db, err := gorm.Open(postgres.Open(dsn), &gorm.Config{})
	if err != nil {
		t.Fatal(err)
	}
	if err := db.AutoMigrate(&shop.Order{}); err != nil {
		t.Fatal(err)
	}
	count := func() (orders, customers int64) {
		if err := db.Raw("SELECT count(*), count(DISTINCT customer) FROM orders").Row().Scan(&orders, &customers); err != nil {
			t.Fatal(err)
		}
		return orders, customers
	}
	start := func() *exec.Cmd {
		process := exec.CommandContext(t.Context(), os.Args[0])
		process.Env = append(os.Environ(), "TEST_CONSUMER=1", "DATABASE_URL="+dsn)
		process.Stdout = os.Stdout
		process.Stderr = os.Stderr
		if err := process.Start(); err != nil {
			t.Fatal(err)
		}
		return process
	}
	first := start()
	for began := time.Now(); time.Since(began) < time.Minute; time.Sleep(time.Millisecond) {
		if orders, _ := count(); orders > 0 {
			break
		}
	}
	_ = first.Process.Kill()
	_ = first.Wait()
	orders, _ := count()
	t.Logf("killed after %d orders", orders)
	if err := start().Wait(); err != nil {
		t.Error(err)
	}
	if orders, customers := count(); orders != totalMessages || customers != orders {
		t.Errorf("got %d orders for %d customers, want %d of each", orders, customers, totalMessages)
	}
}

// A message that is not valid JSON does not block the others.
func TestBadMessageInABatch(t *testing.T) {
	t.Parallel()
	db := gormtest.Open(t)
	if err := db.AutoMigrate(&shop.Order{}); err != nil {
		t.Fatal(err)
	}
	messages := imports(batchSize)
	messages[7].Payload = []byte("no JSON")
	consumeBatch(db, messages)
	for i, m := range messages {
		select {
		case <-m.Acked():
			if i == 7 {
				t.Error("the bad message is acknowledged")
			}
		case <-m.Nacked():
			if i != 7 {
				t.Errorf("message %d is not acknowledged", i)
			}
		}
	}
}
