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

	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/examples/shop"
	"github.com/gorm-idempotency/idempotency/gormtest"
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
	db, err := shop.Open(idempotency.Config{})
	if err != nil {
		return err
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	fmt.Println("http://" + listener.Addr().String())
	return http.Serve(listener, api(db, bank))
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
	t.Fatal("the API does not start")
	return nil, ""
}

// The process is killed between the charge and the transaction. After the client retries, there is one charge and one
// row.
func TestKilledProcessChargesOnce(t *testing.T) {
	t.Parallel()
	dsn := gormtest.DSN(t)
	db, err := gorm.Open(postgres.Open(dsn), &gorm.Config{})
	if err != nil {
		t.Fatal(err)
	}
	if err := db.AutoMigrate(&Charge{}); err != nil {
		t.Fatal(err)
	}
	asked, killed := make(chan bool), make(chan bool)
	b := &bank{charges: make(map[string]Charge), answer: func(requests int) bool {
		if requests == 1 {
			asked <- true
			<-killed
		}
		return true
	}}
	there := httptest.NewServer(b)
	defer there.Close()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()

	process, url := start(t, dsn, there.URL)
	go func() {
		<-asked
		_ = process.Process.Kill()
		_ = process.Wait()
		close(killed)
	}()
	if charge, err := request(ctx, url, "payment", []byte(`{"amount": 4200}`)); err == nil {
		t.Errorf("a killed process answers %+v", charge)
	}
	_, url = start(t, dsn, there.URL)
	charge, err := request(ctx, url, "payment", []byte(`{"amount": 4200}`))
	if err != nil || charge != (Charge{"ch_1", 4200}) {
		t.Errorf("answered %+v, %v", charge, err)
	}
	var rows []Charge
	if err := db.Find(&rows).Error; err != nil || len(rows) != 1 || len(b.charges) != 1 || b.requests != 2 {
		t.Errorf("%d requests, the charges %v and the rows %v: %v", b.requests, b.charges, rows, err)
	}
}

func TestEachPaymentIsChargedOnce(t *testing.T) {
	t.Parallel()
	db := gormtest.Open(t)
	if err := db.AutoMigrate(&Charge{}); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	b, rows, err := run(ctx, db)
	if err != nil || len(b.charges) != 25 || rows != 25 {
		t.Errorf("%d charges and %d rows for 25 payments: %v", len(b.charges), rows, err)
	}
}

func TestRetryWithADifferentAmountIsRejected(t *testing.T) {
	t.Parallel()
	db := gormtest.Open(t)
	if err := db.AutoMigrate(&Charge{}); err != nil {
		t.Fatal(err)
	}
	there := httptest.NewServer(&bank{charges: make(map[string]Charge), answer: func(requests int) bool { return requests > 1 }})
	defer there.Close()
	for _, c := range []struct{ amount, status int }{{100, 500}, {900, 422}, {100, 200}} {
		r := httptest.NewRequest(http.MethodPost, "/charges", strings.NewReader(fmt.Sprintf(`{"amount": %d}`, c.amount)))
		r.Header.Set("Idempotency-Key", "payment")
		w := httptest.NewRecorder()
		api(db, there.URL).ServeHTTP(w, r)
		if w.Code != c.status {
			t.Errorf("amount %d: %d %s, want %d", c.amount, w.Code, w.Body, c.status)
		}
	}
}
