package main

import (
	"context"
	"net/http"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// approach is one implementation of every workload. All approaches make the same GORM write.
type approach interface {
	withResponse(event string) error
	withoutResponse(event string) error
	batch(events []idempotency.Event) error
}

// idempotentApproach is an approach that detects duplicates.
type idempotentApproach interface {
	approach
	// withSlowHandler is like withResponse, but the handler calls work before its write.
	withSlowHandler(event string, work func()) error
	// withContext returns a copy whose deliveries use ctx.
	withContext(ctx context.Context) idempotentApproach
}

// bareTransaction is the baseline: the write in a transaction, without idempotency.
type bareTransaction struct{ db *gorm.DB }

func (b bareTransaction) withResponse(event string) error { return bare(b.db)(event) }

func (b bareTransaction) withoutResponse(event string) error { return bare(b.db)(event) }

func (b bareTransaction) batch(events []idempotency.Event) error {
	return b.db.Transaction(func(tx *gorm.DB) error { return placeOrders(tx, events) })
}

// library uses the library with its defaults.
type library struct {
	// name identifies the database and the driver in tables.
	name string
	db   *gorm.DB
}

func (l library) withContext(ctx context.Context) idempotentApproach {
	l.db = l.db.WithContext(ctx)
	return l
}

func (l library) withResponse(event string) error { return defaultHandler.library(l.db)(event) }

func (l library) withSlowHandler(event string, work func()) error {
	_, err := idempotency.Do(l.db, source, event, payload, func(tx *gorm.DB) error {
		work()
		if err := placeOrder(tx, event); err != nil {
			return err
		}
		return idempotency.Respond(tx, http.StatusOK, defaultHandler.response)
	})
	return err
}

func (l library) withoutResponse(event string) error {
	_, err := idempotency.Do(l.db, source, event, payload, func(tx *gorm.DB) error { return placeOrder(tx, event) })
	return err
}

func (l library) batch(events []idempotency.Event) error {
	_, err := idempotency.DoBatch(l.db, source, events, placeOrders)
	return err
}
