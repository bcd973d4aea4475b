package idempotency

import (
	"context"
	"database/sql"
	"fmt"
	"time"
)

// Option configures one call of [Do]. The zero Option does nothing. If two options set the same value, the last one
// wins.
type Option struct {
	set func(*options)
}

type options struct {
	wait      time.Duration
	digest    Digest
	txOptions *sql.TxOptions
	before    func(ctx context.Context, key string) error
	digestErr error // It is set if WithDigest was given an invalid digest.

	strictOrder bool
}

// WithWait sets how long the call waits for another delivery that holds its key, overriding Config.Wait and
// SourceConfig.Wait. Unlike in those fields, 0 disables waiting, and a negative value makes the call fail with a
// [ConfigError]. A call inside an existing transaction ignores this option.
func WithWait(wait time.Duration) Option {
	return Option{set: func(o *options) { o.wait = wait }}
}

// WithDigest sets how the call compares payloads, overriding Config.Digest and SourceConfig.Digest. An invalid digest
// makes the call fail with a [ConfigError].
//
// Pass a custom digest in every call for the event, or add it to the Config. A call without it cannot compare payloads,
// and returns the stored response unchecked.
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

// WithTxOptions sets the isolation level of the call's own transaction, overriding Config.Isolation. nil and
// sql.LevelDefault leave the level unchanged. Above READ COMMITTED, a duplicate may have to restart its transaction,
// and the handler may get a serialization failure, like any transaction at that level.
//
// A read-only transaction, or a level that the database does not support, makes the call fail with a [ConfigError]. A
// call inside an existing transaction fails with [ErrUnsupported].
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
		return &ConfigError{Field: "WithWait", Reason: fmt.Sprintf("must not be negative (use 0 to disable waiting), got %v", o.wait)}
	}
	if o.txOptions == nil {
		return nil
	}
	if o.txOptions.ReadOnly {
		return &ConfigError{Field: "WithTxOptions", Reason: "specifies a read-only transaction, which cannot claim a key"}
	}
	return validateIsolation("WithTxOptions", o.txOptions.Isolation)
}
