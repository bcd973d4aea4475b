package idempotency

import (
	"context"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// request is the resolved settings of one call of Do, DoValue, Replay or DoBatch. They do not change after startTrace.
type request struct {
	plugin *Plugin
	store  store.Store

	// db is the caller's handle, with any conditions that it has. ctx is its context, or that of Config.Trace.
	db  *gorm.DB
	ctx context.Context

	// traceEnd is the function that Config.Trace returned, or nil.
	traceEnd func(error)

	source  string
	options options
	began   time.Time
}

// newRequest checks the handle and the source, and returns the source's settings. The caller applies its own options.
func newRequest(db *gorm.DB, source string) (request, error) {
	began := time.Now()
	p, keys, err := storeOf(db)
	if err != nil {
		return request{}, err
	}
	if err := validateSource(source); err != nil {
		return request{}, err
	}
	settings := p.config.source(source)
	return request{
		plugin:  p,
		store:   keys,
		db:      db,
		ctx:     db.Statement.Context,
		source:  source,
		options: options{wait: max(settings.Wait, 0), digest: settings.Digest},
		began:   began,
	}, nil
}

func (r *request) key(eventID string) store.Key { return store.Key{Source: r.source, EventID: eventID} }
