package idempotency

import (
	"context"
	"strings"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/logline"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/txscope"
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
	db = txscope.WithOwnConn(db.Statement.Context, db)
	settings, configured := p.config.source(source)
	if !configured && len(p.config.Sources) > 0 {
		p.warnOfSourceCase(db, source)
	}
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

// warnOfSourceCase logs, once per entry of Config.Sources, that the entry was ignored because its name differs from
// source only in case. source must have no entry of its own.
func (p *Plugin) warnOfSourceCase(db *gorm.DB, source string) {
	for name := range p.config.Sources {
		if !strings.EqualFold(name, source) {
			continue
		}
		if !p.warnings.First("source " + name) {
			continue
		}
		logline.Warnf(WithoutScope(db.Statement.Context), db.Logger, "idempotency: Config.Sources[%q] does not apply to source %q, "+
			"because source names are case-sensitive; use the same spelling in the Config and in your calls", name, source)
	}
}
