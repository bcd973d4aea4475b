package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"time"
	"unicode"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

const (
	idHeader     = "Event-Id"
	reasonHeader = "Dead-Letter-Reason"
	originHeader = "Dead-Letter-Origin"

	maxReasonBytes = 1024

	workers     = 8
	maxAttempts = 5
	minBackoff  = 100 * time.Millisecond
	maxBackoff  = 2 * time.Second
)

// consumer processes each event of a JetStream consumer once, in no particular order.
type consumer struct {
	db     *idempotency.DB
	source string
	handle func(tx *gorm.DB, body []byte) error

	// messages needs explicit acknowledgements, and no MaxDeliver: that also counts crashes and shutdowns.
	messages jetstream.Consumer

	js                jetstream.JetStream
	deadLetterSubject string
}

// run consumes messages until ctx is done.
func (c *consumer) run(ctx context.Context) {
	var running sync.WaitGroup
	for range workers {
		running.Go(func() { c.work(ctx) })
	}
	running.Wait()
}

// work fetches one message at a time. A prefetched message would exceed its AckWait during a pause.
func (c *consumer) work(ctx context.Context) {
	for ctx.Err() == nil {
		msg, err := c.messages.Next(jetstream.FetchContext(ctx))
		idle := errors.Is(err, nats.ErrTimeout)
		if err == nil {
			c.process(ctx, msg)
		} else if !idle && ctx.Err() == nil {
			slog.Error("fetch failed", "error", err)
			sleep(ctx, maxBackoff)
		}
	}
}

// process keeps msg until it is processed or dead-lettered, or ctx is done. If an acknowledgement is lost, the message
// is redelivered, which is harmless.
func (c *consumer) process(ctx context.Context, msg jetstream.Msg) {
	stop := keepInProgress(msg, c.messages.CachedInfo().Config.AckWait/3)
	finished := c.applyWithRetries(ctx, msg)
	stop()

	reply := msg.Nak // Hand the message to another process immediately.
	if finished {
		reply = msg.Ack
	}
	if err := reply(); err != nil {
		slog.Error("acknowledgement failed", "id", msg.Headers().Get(idHeader), "error", err)
	}
}

// applyWithRetries reports whether msg was processed or dead-lettered. It returns false only if ctx is done.
func (c *consumer) applyWithRetries(ctx context.Context, msg jetstream.Msg) bool {
	id := msg.Headers().Get(idHeader)
	attempts := 0
	for backoff := minBackoff; ctx.Err() == nil; backoff = min(2*backoff, maxBackoff) {
		_, err := c.db.WithContext(ctx).Idempotent(c.source, id, msg.Data(), func(tx *gorm.DB) error {
			return c.handleRecovering(tx, msg.Data())
		})

		giveUp := false
		decision := idempotency.Decide(err)
		switch decision {
		case idempotency.Ack:
			return true
		case idempotency.Pause: // The message is not at fault, so this is not an attempt.
		case idempotency.Retry:
			attempts++
			giveUp = attempts >= maxAttempts
		case idempotency.DeadLetter:
			giveUp = true
		}
		slog.Warn("message failed", "id", id, "decision", decision, "attempts", attempts, "error", err)

		if giveUp {
			publishErr := c.deadLetter(ctx, msg, err)
			if publishErr == nil {
				return true
			}
			slog.Error("dead letter not stored", "id", id, "error", publishErr)
		}
		sleep(ctx, backoff)
	}
	return false
}

// handleRecovering turns a panic into an error, so that one message cannot crash every process in turn.
func (c *consumer) handleRecovering(tx *gorm.DB, body []byte) (err error) {
	defer func() {
		if panicked := recover(); panicked != nil {
			err = fmt.Errorf("handler panicked: %v", panicked)
		}
	}()
	return c.handle(tx, body)
}

// deadLetter returns nil once the server has stored a copy of msg. If the process crashes before it acknowledges msg,
// the copy is published again. Its Nats-Msg-Id lets the server discard that duplicate.
func (c *consumer) deadLetter(ctx context.Context, msg jetstream.Msg, reason error) error {
	metadata, err := msg.Metadata()
	if err != nil {
		return err
	}
	origin := fmt.Sprintf("%s/%d/%d", metadata.Stream, metadata.Sequence.Stream, metadata.Timestamp.UnixNano())

	letter := nats.NewMsg(c.deadLetterSubject)
	letter.Data = msg.Data()
	for name, values := range msg.Headers() {
		if !strings.HasPrefix(name, "Nats-") { // Those are instructions for the original stream.
			letter.Header[name] = values
		}
	}
	letter.Header.Set(reasonHeader, describe(reason))
	letter.Header.Set(originHeader, origin)
	_, err = c.js.PublishMsg(ctx, letter, jetstream.WithMsgID(origin))
	return err
}

// describe returns the text of err as one short line. An error can quote a whole payload, and JetStream rejects a message
// whose headers exceed 64 KiB.
func describe(err error) string {
	text := strings.Map(func(r rune) rune {
		if unicode.IsPrint(r) {
			return r
		}
		return ' '
	}, err.Error())
	if len(text) <= maxReasonBytes {
		return text
	}
	const ellipsis = "..."
	return strings.ToValidUTF8(text[:maxReasonBytes-len(ellipsis)], "") + ellipsis // The cut may split a character.
}

// keepInProgress stops the server from redelivering msg, until stop is called.
func keepInProgress(msg jetstream.Msg, interval time.Duration) (stop func()) {
	stopped := make(chan struct{})
	go func() {
		for {
			select {
			case <-stopped:
				return
			case <-time.After(interval):
				_ = msg.InProgress() // At worst, the message is redelivered.
			}
		}
	}()
	return func() { close(stopped) }
}

func sleep(ctx context.Context, duration time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(duration):
	}
}
