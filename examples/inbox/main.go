// Command inbox records the activity on GitHub issues, and announces it in a chat. It receives webhooks through an
// inbox, and calls the chat service through an outbox. See README.md.
package main

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

// poolSize covers four webhook handlers, four calls that record their results, the poll, the sweeper and HTTP requests.
const poolSize = 16

func main() {
	startDemo() // In your own copy, delete this line and demo.go.
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

func run() error {
	for _, name := range []string{"DATABASE_URL", "GITHUB_SECRET", "CHAT_URL"} {
		if os.Getenv(name) == "" {
			return fmt.Errorf("set the environment variable %s", name)
		}
	}

	gormDB, err := gorm.Open(pipeline.Open(os.Getenv("DATABASE_URL")))
	if err != nil {
		return err
	}
	pool, err := gormDB.DB()
	if err != nil {
		return err
	}
	defer pool.Close()
	pool.SetMaxOpenConns(poolSize)
	pool.SetMaxIdleConns(poolSize)

	// MySQL and MariaDB require a level. The handlers rely on no stricter one.
	if err := gormDB.Use(idempotency.New(idempotency.Config{Isolation: sql.LevelReadCommitted})); err != nil {
		return err
	}
	// Omit these two steps if your deploy pipeline runs the migrations.
	startup, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if err := migrations.Up(startup, pool, migrations.WithInbox()); err != nil {
		return err
	}
	if err := gormDB.WithContext(startup).AutoMigrate(&Activity{}); err != nil {
		return err
	}

	sweeper, err := idempotency.NewSweeper(gormDB, idempotency.SweeperConfig{})
	if err != nil {
		return err
	}
	in, err := newInbox(gormDB)
	if err != nil {
		return err
	}
	mux := register(in, os.Getenv("GITHUB_SECRET"), newChat(os.Getenv("CHAT_URL")))

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return serve(ctx, mux) }) // calls http.Server.Shutdown when ctx ends
	group.Go(func() error { return in.Run(ctx) })
	group.Go(func() error { return sweeper.Run(ctx) })
	return group.Wait()
}

// newInbox returns an inbox for ordered messages. One that is delayed holds back the later ones of its ordering key, so
// the timeout and the backoff are shorter than by default.
func newInbox(gormDB *gorm.DB) (*inbox.Inbox, error) {
	return inbox.New(gormDB, inbox.Config{
		Timeout:         10 * time.Second, // for one attempt
		Backoff:         backoff,          // doubles from a second to a minute
		MaxAttempts:     1000,             // about 12 hours with that backoff
		ShutdownTimeout: 5 * time.Second,
		LogErrors:       true, // Omit this if your errors may quote data that must not be logged.
	})
}

// backoff is partly random, so that messages that have failed together are not retried together.
//
//nolint:gosec // Jitter is not a secret.
func backoff(attempt int) time.Duration {
	doublings := min(attempt-1, 6) // An unlimited shift would overflow.
	longest := min(time.Second<<doublings, time.Minute)
	return longest - rand.N(longest/2)
}

// register gives each source its handler, and returns the routes.
func register(in *inbox.Inbox, secret string, chat *chatClient) *http.ServeMux {
	mux := http.NewServeMux()
	mux.Handle("POST /webhooks/github", in.Webhook(gitHubSender(secret), recordActivity(in)))
	in.HandleExternal("announcement", chat.announce)
	return mux
}

// serve accepts requests until ctx ends, and then waits for those that are running.
func serve(ctx context.Context, handler http.Handler) error {
	listener, err := net.Listen("tcp", cmp.Or(os.Getenv("LISTEN_ADDRESS"), "localhost:8080"))
	if err != nil {
		return err
	}
	fmt.Println("listening on", listener.Addr())

	server := &http.Server{
		Handler:     handler,
		ReadTimeout: 10 * time.Second,
		IdleTimeout: 15 * time.Minute, // longer than that of a load balancer, which could otherwise use a closed connection
	}
	failed := make(chan error, 1)
	go func() { failed <- server.Serve(listener) }()
	select {
	case err := <-failed:
		return err
	case <-ctx.Done():
	}

	shutdown, cancel := context.WithTimeout(context.Background(), 8*time.Second) // Docker kills a process after 10 seconds.
	defer cancel()
	if err := server.Shutdown(shutdown); err != nil {
		return errors.Join(fmt.Errorf("wait for HTTP requests: %w", err), server.Close())
	}
	return nil
}
