package idempotency

import (
	"context"
	"database/sql"
	"fmt"
	"time"
)

// Option changes one call of [Do]. Its zero value does nothing; of two that set the same thing the last one wins.
type Option struct {
	set func(*options)
}

type options struct {
	wait      time.Duration
	digest    Digest
	txOptions *sql.TxOptions
	before    func(ctx context.Context, key string) error
	digestErr error // of a digest
}

// WithWait sets how long this call waits for another delivery of the event that holds its key, instead of Config.Wait
// or SourceConfig.Wait. The value is literal: 0 does not wait. A negative one makes the call fail with a [ConfigError].
// A joined call never waits, whatever it says.
func WithWait(wait time.Duration) Option {
	return Option{set: func(o *options) { o.wait = wait }}
}

// WithDigest sets what of this call's payload must be equal between deliveries of the event, instead of Config.Digest
// or SourceConfig.Digest. A Digest that Config would refuse makes the call fail with a [ConfigError]. Give a digest of
// your own in every call for the event, or put it into the Config. A call without it cannot compare payloads, and gets
// the stored answer.
func WithDigest(digest Digest) Option {
	var err error
	if problem := digest.problem(); problem != "" {
		err = &ConfigError{Field: "WithDigest", Reason: problem}
	}
	return Option{set: func(o *options) {
		o.digest = digest
		o.digestErr = err
	}}
}

// WithTxOptions sets the isolation level of the call's own transaction, instead of Config.Isolation. nil and
// sql.LevelDefault leave the level unchanged. Above READ COMMITTED a duplicate may cost a restart of the transaction,
// and the handler may fail with a serialization failure, as any transaction there. A read-only transaction, or a level
// that the database does not have, makes the call fail with a [ConfigError]; a joined call, whose transaction has
// begun, fails with [ErrUnsupported].
func WithTxOptions(txOptions *sql.TxOptions) Option {
	return Option{set: func(o *options) { o.txOptions = txOptions }}
}

func (o *options) apply(opts []Option) error {
	for _, opt := range opts {
		if opt.set != nil {
			opt.set(o)
		}
	}
	return o.validate()
}

func (o *options) validate() error {
	if o.digestErr != nil {
		return o.digestErr
	}
	if o.wait < 0 {
		return &ConfigError{Field: "WithWait", Reason: fmt.Sprintf("is %v, and must not be negative; 0 does not wait", o.wait)}
	}
	if o.txOptions == nil {
		return nil
	}
	if o.txOptions.ReadOnly {
		return &ConfigError{Field: "WithTxOptions", Reason: "asks for a read-only transaction, which cannot claim a key"}
	}
	return validateIsolation("WithTxOptions", o.txOptions.Isolation)
}
