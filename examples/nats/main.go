// Command nats consumes a NATS JetStream stream on an embedded server. See README.md. It imports the NATS client and
// server, GORM, the library's public packages and other example packages.
package main

import (
	"context"
	"errors"
	"io"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/nats-io/nats-server/v2/server"
	"github.com/nats-io/nats.go"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/examples/internal/queuedemo"
)

func main() {
	gormDB, err := queuedemo.OpenDatabase()
	if err != nil {
		log.Fatal(err)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err = run(ctx, gormDB, os.Stdout)
	stop()
	if err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, gormDB *gorm.DB, out io.Writer) error {
	url, stop, err := startServer()
	if err != nil {
		return err
	}
	defer stop()

	conn, err := nats.Connect(url, nats.MaxReconnects(-1))
	if err != nil {
		return err
	}
	defer conn.Close()
	broker, err := newBroker(ctx, conn)
	if err != nil {
		return err
	}
	return queuedemo.Run(ctx, broker, gormDB, out)
}

// startServer starts a NATS server on a free loopback port. stop also removes its files.
func startServer() (url string, stop func(), err error) {
	dir, err := os.MkdirTemp("", "jetstream-")
	if err != nil {
		return "", nil, err
	}
	embedded, err := server.NewServer(&server.Options{
		Host:      "127.0.0.1",
		Port:      server.RANDOM_PORT,
		JetStream: true,
		StoreDir:  dir,
		NoSigs:    true,
	})
	if err != nil {
		return "", nil, errors.Join(err, os.RemoveAll(dir))
	}
	stop = func() {
		embedded.Shutdown()
		embedded.WaitForShutdown()
		_ = os.RemoveAll(dir)
	}
	embedded.Start()
	if !embedded.ReadyForConnections(time.Minute) {
		stop()
		return "", nil, errors.New("the NATS server did not start")
	}
	return embedded.ClientURL(), stop, nil
}
