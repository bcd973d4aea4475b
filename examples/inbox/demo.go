package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"sync"

	"golang.org/x/time/rate"

	"github.com/gorm-idempotency/idempotency/internal/tempdb/pgserver"
)

// startDemo provides what the environment lacks: a temporary database, a secret and a simulated chat service. They last
// until the process exits.
func startDemo() {
	if os.Getenv("DATABASE_URL") == "" {
		server, err := pgserver.Start(context.Background(), pgserver.Options{})
		if err != nil {
			log.Fatal(err)
		}
		export("DATABASE_URL", server.DSN("postgres"))
	}
	if os.Getenv("GITHUB_SECRET") == "" {
		export("GITHUB_SECRET", "demo")
	}
	if os.Getenv("CHAT_URL") == "" {
		export("CHAT_URL", httptest.NewServer(simulatedChat()).URL)
	}
}

// export sets an environment variable, and prints it for use in another terminal.
func export(name, value string) {
	if err := os.Setenv(name, value); err != nil {
		log.Fatal(err)
	}
	fmt.Printf("export %s='%s'\n", name, value)
}

// simulatedChat prints each post once, and rejects the requests that exceed its rate limit.
func simulatedChat() http.HandlerFunc {
	limiter := rate.NewLimiter(postsPerSecond, postsPerSecond)
	var keys sync.Map
	return func(w http.ResponseWriter, r *http.Request) {
		if !limiter.Allow() {
			w.Header().Set("Retry-After", "1")
			w.WriteHeader(http.StatusTooManyRequests)
			return
		}
		text, err := io.ReadAll(r.Body)
		if err != nil {
			w.WriteHeader(http.StatusBadRequest)
			return
		}
		key := r.Header.Get("Idempotency-Key")
		if _, isRetry := keys.LoadOrStore(key, true); !isRetry {
			fmt.Printf("chat: %q\n", text)
		}
		_ = json.NewEncoder(w).Encode(map[string]string{"id": "post-" + key})
	}
}
