package main

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/twmb/franz-go/pkg/kgo"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

const (
	idHeader     = "event-id"
	reasonHeader = "dead-letter-reason"
	originHeader = "dead-letter-origin"

	maxReasonBytes = 1024

	maxPollRecords = 500
	maxAttempts    = 5
	minBackoff     = 100 * time.Millisecond
	maxBackoff     = 2 * time.Second
	brokerTimeout  = 10 * time.Second
)

// consumer processes each event of a topic once, in partition order.
type consumer struct {
	gormDB *gorm.DB
	source string
	handle func(tx *gorm.DB, fresh []idempotency.Event) error

	topic           string
	deadLetterTopic string

	client   *kgo.Client
	failures map[int32]*failure // The key is the partition.
}

// failure is the latest record of a partition that could not be processed.
type failure struct {
	offset   int64
	attempts int
	backoff  time.Duration
}

// run consumes records until ctx is done, and then leaves the group. options must name the brokers and the group.
func (c *consumer) run(ctx context.Context, options ...kgo.Opt) error {
	client, err := kgo.NewClient(append(options,
		kgo.ConsumeTopics(c.topic),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		kgo.DisableAutoCommit(),                  // It would commit records that were polled but not processed.
		kgo.BlockRebalanceOnPoll(),               // No partition is revoked between a poll and AllowRebalance.
		kgo.FetchMaxWait(500*time.Millisecond),   // A resumed partition waits for the current fetch.
		kgo.AllowIdempotentProduceCancellation(), // It lets brokerTimeout apply to dead letters.
	)...)
	if err != nil {
		return err
	}
	defer client.CloseAllowingRebalance()
	c.client = client
	c.failures = make(map[int32]*failure)

	for ctx.Err() == nil {
		fetches := client.PollRecords(ctx, maxPollRecords)
		fetches.EachError(func(_ string, partition int32, err error) {
			if ctx.Err() == nil {
				slog.Error("fetch failed", "partition", partition, "error", err)
			}
		})
		partitions := make(map[int32][]*kgo.Record)
		for record := range fetches.RecordsAll() {
			partitions[record.Partition] = append(partitions[record.Partition], record)
		}
		for _, records := range partitions {
			finished, backoff := c.apply(ctx, records)
			c.commit(ctx, records[:finished])
			if finished < len(records) {
				c.seekBack(records[finished], backoff)
			}
		}
		client.AllowRebalance()
	}
	return nil
}

// apply processes records of one partition, up to the first that fails. It returns how many were processed or
// dead-lettered, and how long the rest must wait.
func (c *consumer) apply(ctx context.Context, records []*kgo.Record) (finished int, backoff time.Duration) {
	events := make([]idempotency.Event, len(records))
	for i, record := range records {
		events[i] = idempotency.Event{ID: header(record, idHeader), Body: record.Value}
	}
	// Each result has its own error. The call must not wait, because it blocks rebalances.
	results, _ := idempotency.DoBatch(c.gormDB.WithContext(ctx), c.source, events, c.handleRecovering,
		idempotency.WithStrictOrder(), idempotency.WithWait(0))

	for i, result := range results {
		giveUp := false
		decision := idempotency.Decide(result.Err)
		switch decision {
		case idempotency.Ack:
			continue
		case idempotency.Pause: // The record is not at fault, so this is not an attempt.
		case idempotency.Retry:
			failed := c.failureOf(records[i])
			failed.attempts++
			giveUp = failed.attempts >= maxAttempts
		case idempotency.DeadLetter:
			giveUp = true
		}
		failed := c.failureOf(records[i])
		slog.Warn("record failed", "id", events[i].ID, "decision", decision, "attempts", failed.attempts, "error", result.Err)

		if giveUp {
			err := c.deadLetter(ctx, records[i], result.Err)
			if err == nil {
				return i + 1, 0
			}
			slog.Error("dead letter not stored", "id", events[i].ID, "error", err)
		}
		failed.backoff = min(max(2*failed.backoff, minBackoff), maxBackoff)
		return i, failed.backoff
	}
	return len(records), 0
}

// handleRecovering turns a panic into an error, so that DoBatch bisects the batch and isolates the record.
func (c *consumer) handleRecovering(tx *gorm.DB, fresh []idempotency.Event) (err error) {
	defer func() {
		if panicked := recover(); panicked != nil {
			err = fmt.Errorf("handler panicked: %v", panicked)
		}
	}()
	return c.handle(tx, fresh)
}

func (c *consumer) failureOf(record *kgo.Record) *failure {
	failed := c.failures[record.Partition]
	if failed == nil || failed.offset != record.Offset {
		failed = &failure{offset: record.Offset}
		c.failures[record.Partition] = failed
	}
	return failed
}

// deadLetter returns nil once all in-sync replicas have a copy of record. If the process crashes before it commits the
// offset, a second copy follows, with the same origin header.
func (c *consumer) deadLetter(ctx context.Context, record *kgo.Record, reason error) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), brokerTimeout)
	defer cancel()
	headers := slices.Concat(record.Headers, []kgo.RecordHeader{
		{Key: reasonHeader, Value: []byte(describe(reason))},
		{Key: originHeader, Value: fmt.Appendf(nil, "%s/%d/%d", record.Topic, record.Partition, record.Offset)},
	})
	letter := &kgo.Record{Topic: c.deadLetterTopic, Key: record.Key, Value: record.Value, Headers: headers}
	return c.client.ProduceSync(ctx, letter).FirstErr()
}

// describe returns the text of err as one short line. An error can quote a whole payload, and headers count towards the
// size limit of a record.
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

// commit also runs during shutdown. If it fails, the next commit covers these records, or they are redelivered.
func (c *consumer) commit(ctx context.Context, finished []*kgo.Record) {
	if len(finished) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), brokerTimeout)
	defer cancel()
	if err := c.client.CommitRecords(ctx, finished...); err != nil {
		slog.Error("commit failed", "partition", finished[0].Partition, "error", err)
	}
}

// seekBack makes the partition continue at record after the backoff. Otherwise the next poll would skip the unfinished
// records. Meanwhile the consumer holds none of them, so other partitions and rebalances proceed.
func (c *consumer) seekBack(record *kgo.Record, backoff time.Duration) {
	if backoff > 0 {
		partition := map[string][]int32{record.Topic: {record.Partition}}
		c.client.PauseFetchPartitions(partition)
		time.AfterFunc(backoff, func() { c.client.ResumeFetchPartitions(partition) })
	}
	c.client.SetOffsets(map[string]map[int32]kgo.EpochOffset{
		record.Topic: {record.Partition: {Epoch: record.LeaderEpoch, Offset: record.Offset}},
	})
}

// header returns the last value of a header, or "".
func header(record *kgo.Record, key string) string {
	for _, candidate := range slices.Backward(record.Headers) {
		if candidate.Key == key {
			return string(candidate.Value)
		}
	}
	return ""
}
