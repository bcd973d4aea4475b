package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/examples/shop"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

// Prometheus scrapes the service, and returns data for each query of the dashboard.
func TestDashboardHasData(t *testing.T) {
	t.Parallel()
	gormDB, page, err := instrument(func(config idempotency.Config) (*gorm.DB, error) {
		gormDB, err := gorm.Open(pipeline.Open(gormtest.DSN(t)), &gorm.Config{Logger: logger.Discard})
		if err != nil {
			return nil, err
		}
		if err := gormDB.Use(idempotency.New(config)); err != nil {
			return nil, err
		}
		return gormDB, gormDB.AutoMigrate(&shop.Order{}, &shop.Movement{}, &shop.Invoice{})
	})
	if err != nil {
		t.Fatal(err)
	}
	in, err := openInbox(t.Context(), gormDB)
	if err != nil {
		t.Fatal(err)
	}
	service := httptest.NewServer(page)
	defer service.Close()
	runQuery := startPrometheus(t, service.URL)

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	go generateTraffic(ctx, gormDB, in)
	sweeper, err := idempotency.NewSweeper(gormDB, idempotency.SweeperConfig{Interval: time.Second})
	if err != nil {
		t.Fatal(err)
	}
	go func() { _ = sweeper.Run(ctx) }()

	awaitData := func(title, expr string) {
		query := withVariables(expr, "$__rate_interval", "5s")
		for result := ""; !strings.Contains(result, `"value":[`); result = runQuery(query) {
			if ctx.Err() != nil {
				t.Fatalf("%s: %s returned %s, want data", title, query, result)
			}
			time.Sleep(100 * time.Millisecond) // Prometheus needs two scrapes.
		}
	}
	for _, panel := range readPanels(t) {
		for _, target := range panel.Targets {
			awaitData(panel.Title, target.Expr)
		}
	}
	awaitData("Postponed events", `idempotency_delivery_duration_seconds_count{source="orders", outcome="postponed"}`)
}

// withVariables replaces the dashboard's variables in a query. The selection has pairs of a variable and its value. The
// other variables select everything.
func withVariables(expr string, selection ...string) string {
	all := []string{"$job", ".*", "$namespace", ".*", "$database", ".*", "$source", ".*"}
	return strings.NewReplacer(slices.Concat(selection, all)...).Replace(expr)
}

type panel struct {
	Title       string `json:"title"`
	FieldConfig struct {
		Defaults struct {
			Unit string `json:"unit"`
		} `json:"defaults"`
	} `json:"fieldConfig"`
	Targets []struct {
		Expr string `json:"expr"`
	} `json:"targets"`
}

func readPanels(t *testing.T) []panel {
	t.Helper()
	var dashboard struct {
		Panels []panel `json:"panels"`
	}
	if err := json.Unmarshal([]byte(readFile(t, "dashboard.json")), &dashboard); err != nil || len(dashboard.Panels) == 0 {
		t.Fatal(dashboard, err)
	}
	return dashboard.Panels
}

// startPrometheus starts a server that scrapes page every second, and returns a function that runs a query.
func startPrometheus(t *testing.T, page string) func(query string) string {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	address := listener.Addr().String()
	_ = listener.Close()
	dir := t.TempDir()
	config := fmt.Sprintf("scrape_configs: [{job_name: test, scrape_interval: 1s, metrics_path: /, static_configs: [{targets: [%q]}]}]",
		strings.TrimPrefix(page, "http://"))
	if err := os.WriteFile(filepath.Join(dir, "prometheus.yml"), []byte(config), 0o600); err != nil {
		t.Fatal(err)
	}
	command := exec.Command(lookPath(t, "prometheus"), "--config.file=prometheus.yml", "--storage.tsdb.path=data", "--web.listen-address="+address)
	command.Dir = dir
	if err := command.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = command.Process.Kill()
		_ = command.Wait()
	})
	return func(query string) string {
		response, err := http.Get("http://" + address + "/api/v1/query?query=" + url.QueryEscape(query))
		if err != nil {
			return err.Error()
		}
		defer response.Body.Close()
		text, _ := io.ReadAll(response.Body)
		return string(text)
	}
}
