//go:build unix

package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

type requestIDKey struct{}

func newRequest() context.Context {
	return context.WithValue(context.Background(), requestIDKey{}, fmt.Sprint(rand.Uint64()))
}

// shareWorker runs a handler that starts a worker goroutine of a shared pool, and then fails. Meanwhile, the goroutine
// writes on behalf of other requests.
func (a *application) shareWorker() {
	jobs := make(chan context.Context, 3)
	for range cap(jobs) {
		jobs <- newRequest()
	}
	close(jobs)
	_, _ = idempotency.Do(a.db.WithContext(newRequest()), "shared", fmt.Sprint(rand.Uint64()), nil, func(tx *gorm.DB) error {
		go func() {
			for request := range jobs {
				db := a.db.WithContext(request)
				if a.bug == "worker joins handler" {
					db = a.db.WithContext(tx.Statement.Context)
				}
				token := request.Value(requestIDKey{}).(string)
				if db.Exec(`INSERT INTO unrelated VALUES (?)`, token).Error == nil {
					sendReport(acknowledgedReport, token)
				}
			}
		}()
		time.Sleep(rand.N(10 * time.Millisecond)) // The writes happen before, during or after the rollback.
		return errors.New("the handler failed")
	})
}

// checkUnrelated verifies that every acknowledged write of an unrelated request exists.
func (s *storm) checkUnrelated(db *gorm.DB) error {
	var tokens []string
	if err := db.Raw(`SELECT token FROM unrelated`).Scan(&tokens).Error; err != nil {
		return err
	}
	stored := setOf(tokens)
	for _, token := range s.acknowledged {
		if !stored[token] {
			s.violated("unrelated request %s: its write was acknowledged, but is missing", token)
		}
	}
	return nil
}
