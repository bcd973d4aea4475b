package main

import (
	"bufio"
	"context"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/examples/shop"
	"github.com/gorm-idempotency/idempotency/gormtest"
	_ "github.com/gorm-idempotency/idempotency/internal/testrig/testpg" // It removes the caller's PG* variables.
	"github.com/gorm-idempotency/idempotency/pipeline"
)

// TestMain lets the test binary act as the API process.
func TestMain(m *testing.M) {
	if bank := os.Getenv("TEST_BANK"); bank != "" {
		fmt.Println(serve(bank))
		os.Exit(1)
	}
	os.Exit(m.Run())
}

func serve(bank string) error {
	gormDB, err := shop.Open(idempotency.Config{})
	if err != nil {
		return err
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	fmt.Println("http://" + listener.Addr().String())
	return http.Serve(listener, api(gormDB, bank))
}

// start runs the API in a separate process.
func start(t *testing.T, dsn, bank string) (process *exec.Cmd, url string) {
	t.Helper()
	process = exec.CommandContext(t.Context(), os.Args[0])
	process.Env = append(os.Environ(), "TEST_BANK="+bank, "DATABASE_URL="+dsn)
	process.Stderr = os.Stderr
	output, err := process.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := process.Start(); err != nil {
		t.Fatal(err)
	}
	for lines := bufio.NewScanner(output); lines.Scan(); {
		if strings.HasPrefix(lines.Text(), "http://") {
			return process, lines.Text() + "/charges"
		}
		t.Log(lines.Text())
	}
	t.Fatal("the API did not start")
	return nil, ""
}

// The process is killed between the charge and the transaction. After the client retries, there is one charge and one
// row.
func TestKilledProcessChargesOnce(t *testing.T) {
	t.Parallel()
	dsn := gormtest.DSN(t)
	gormDB, err := gorm.Open(pipeline.Open(dsn), &gorm.Config{})
	if err != nil {
		t.Fatal(err)
	}
	if err := gormDB.AutoMigrate(&Charge{}); err != nil {
		t.Fatal(err)
	}
	charged := make(chan bool)
	killed := make(chan bool)
	b := &bank{charges: make(map[string]Charge), shouldRespond: func(requests int) bool {
		if requests == 1 {
			charged <- true
			<-killed
		}
		return true
	}}
	bankServer := httptest.NewServer(b)
	defer bankServer.Close()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()

	process, url := start(t, dsn, bankServer.URL)
	go func() {
		<-charged
		_ = process.Process.Kill()
		_ = process.Wait()
		close(killed)
	}()
	if charge, err := request(ctx, url, "payment", []byte(`{"amount": 4200}`)); err == nil {
		t.Errorf("got %+v from a killed process, want an error", charge)
	}
	_, url = start(t, dsn, bankServer.URL)
	charge, err := request(ctx, url, "payment", []byte(`{"amount": 4200}`))
	if err != nil || charge != (Charge{ID: "ch_1", Amount: 4200}) {
		t.Errorf("got %+v, %v; want the first charge", charge, err)
	}
	var rows []Charge
	if err := gormDB.Find(&rows).Error; err != nil || len(rows) != 1 || len(b.charges) != 1 || b.requests != 2 {
		t.Errorf("got %d requests, charges %v and rows %v (error %v), want 2 requests, 1 charge and 1 row", b.requests, b.charges, rows, err)
	}
}

func TestEachPaymentIsChargedOnce(t *testing.T) {
	t.Parallel()
	gormDB := gormtest.Open(t)
	if err := gormDB.AutoMigrate(&Charge{}); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	b, rows, err := run(ctx, gormDB)
	if err != nil || len(b.charges) != 25 || rows != 25 {
		t.Errorf("got %d charges and %d rows (error %v), want 25 of each", len(b.charges), rows, err)
	}
}

func TestRetryWithADifferentAmountIsRejected(t *testing.T) {
	t.Parallel()
	gormDB := gormtest.Open(t)
	if err := gormDB.AutoMigrate(&Charge{}); err != nil {
		t.Fatal(err)
	}
	bankServer := httptest.NewServer(&bank{charges: make(map[string]Charge), shouldRespond: func(requests int) bool { return requests > 1 }})
	defer bankServer.Close()
	for _, c := range []struct{ amount, status int }{{amount: 100, status: 500}, {amount: 900, status: 422}, {amount: 100, status: 200}} {
		r := httptest.NewRequest(http.MethodPost, "/charges", strings.NewReader(fmt.Sprintf(`{"amount": %d}`, c.amount)))
		r.Header.Set("Idempotency-Key", "payment")
		w := httptest.NewRecorder()
		api(gormDB, bankServer.URL).ServeHTTP(w, r)
		if w.Code != c.status {
			t.Errorf("amount %d: %d %s, want %d", c.amount, w.Code, w.Body, c.status)
		}
	}
}
