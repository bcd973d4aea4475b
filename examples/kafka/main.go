// Command kafka consumes a Kafka topic in batches, in partition order. See README.md. It imports franz-go, GORM, the
// library's public packages and other example packages.
package main

import (
	"context"
	"flag"
	"io"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/twmb/franz-go/pkg/kfake"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/examples/internal/queuedemo"
)

func main() {
	brokers := flag.String("brokers", "", "comma-separated `addresses` of Kafka brokers (default: an in-memory cluster)")
	flag.Parse()

	gormDB, err := queuedemo.OpenDatabase()
	if err != nil {
		log.Fatal(err)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err = run(ctx, *brokers, gormDB, os.Stdout)
	stop()
	if err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, brokers string, gormDB *gorm.DB, out io.Writer) error {
	addresses := strings.Split(brokers, ",")
	if brokers == "" {
		cluster, err := kfake.NewCluster()
		if err != nil {
			return err
		}
		defer cluster.Close()
		addresses = cluster.ListenAddrs()
	}

	broker, err := connect(ctx, addresses)
	if err != nil {
		return err
	}
	defer broker.client.Close()
	return queuedemo.Run(ctx, broker, gormDB, out)
}
