package doctor

import (
	"encoding/json"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
)

// Backlog counts the events that have not been processed: the failures of calls outside the inbox, and the messages of
// the inbox. The counts are exact, unless [SourceBacklog.Capped] is set.
//
// Check the state of a table before you rely on its figures. If it is [TableUnreadable], they are unknown: zero in
// Sources, and null in JSON.
type Backlog struct {
	// FailuresTable and InboxTable report whether the figures of those tables are known.
	FailuresTable TableStatus
	InboxTable    TableStatus

	// Sources has the sources with at least one such event, sorted by name. It is never nil.
	Sources []SourceBacklog
}

// TableStatus tells whether the figures of the failures table or the inbox table are known.
type TableStatus struct {
	// State is whether the table could be read.
	State TableState `json:"state"`

	// Problem is the reason for [TableUnreadable], and otherwise empty.
	Problem string `json:"problem,omitempty"`
}

// TableState is the state of a table in a [TableStatus].
type TableState string

// The states.
const (
	// TableReadable means that the table's figures are known.
	TableReadable TableState = "readable"

	// TableAbsent means that there is no inbox table, which is normal if the application does not use package inbox.
	TableAbsent TableState = "absent"

	// TableUnreadable means that the table's figures are unknown. For example, the role may not read it, the query timed
	// out, or the failures table is missing.
	TableUnreadable TableState = "unreadable"
)

// SourceBacklog is the part of a [Backlog] that belongs to one source. An age is zero if there is no such event.
type SourceBacklog struct {
	// Source is the source's name.
	Source string

	// Failures is the number of events that failed outside the inbox, and have not been processed, settled or discarded since.
	Failures int64

	// Pending is the number of messages that are running, due, or waiting for a retry.
	Pending int64

	// Dead is the number of dead letters.
	Dead int64

	// Retrying is the number of pending messages that have failed before. They are found anywhere in a capped backlog,
	// unless the report has the finding "uncounted-messages".
	Retrying int64

	// OldestFailure is the time since the first failed delivery of the oldest failure.
	OldestFailure time.Duration

	// OldestPending is the time since the oldest pending message was received.
	OldestPending time.Duration

	// OldestDead is the time since the last attempt of the oldest dead letter.
	OldestDead time.Duration

	// Overdue is the longest time that a message has been due without a worker starting it. Backoff does not count.
	Overdue time.Duration

	// Capped reports that Pending, Dead, Retrying and OldestPending are lower bounds. That happens only with more than
	// 100,000 messages in all.
	Capped bool
}

// Stalled reports whether a message has waited for a worker for more than five minutes. That is the finding
// "stalled-inbox". It is expected if a scheduled job calls the inbox's RunOnce less often than that.
func (s SourceBacklog) Stalled() bool { return triage.SourceBacklog(s).Stalled() }

func newBacklog(counted triage.Backlog) Backlog {
	status := func(cause error) TableStatus {
		state, problem := triage.TableStatus(cause)
		return TableStatus{State: TableState(state), Problem: problem}
	}
	backlog := Backlog{FailuresTable: status(counted.Tables.Failures), InboxTable: status(counted.Tables.Inbox), Sources: []SourceBacklog{}}
	for _, source := range counted.Sources {
		backlog.Sources = append(backlog.Sources, SourceBacklog(source))
	}
	return backlog
}

type backlogJSON struct {
	FailuresTable TableStatus  `json:"failures_table"`
	InboxTable    TableStatus  `json:"inbox_table"`
	Sources       []sourceJSON `json:"sources"`
}

// sourceJSON has the names of the Prometheus metrics, which the recipe in examples/metrics/README.md derives from it.
type sourceJSON struct {
	Source        string   `json:"source"`
	Failures      *int64   `json:"unresolved_failures"`
	OldestFailure *float64 `json:"oldest_failure_seconds"`
	Pending       *int64   `json:"pending_messages"`
	Retrying      *int64   `json:"retrying_messages"`
	OldestPending *float64 `json:"oldest_pending_seconds"`
	Overdue       *float64 `json:"inbox_lag_seconds"`
	Dead          *int64   `json:"dead_letters"`
	OldestDead    *float64 `json:"oldest_dead_letter_seconds"`
	Capped        bool     `json:"capped,omitempty"`
}

// MarshalJSON writes durations as seconds, and the figures of an unreadable table as null.
func (b Backlog) MarshalJSON() ([]byte, error) {
	encoded := backlogJSON{FailuresTable: b.FailuresTable, InboxTable: b.InboxTable, Sources: []sourceJSON{}}
	for _, s := range b.Sources {
		source := sourceJSON{Source: s.Source, Capped: s.Capped}
		if b.FailuresTable.State != TableUnreadable {
			source.Failures = &s.Failures
			source.OldestFailure = new(s.OldestFailure.Seconds())
		}
		if b.InboxTable.State != TableUnreadable {
			source.Pending = &s.Pending
			source.Retrying = &s.Retrying
			source.OldestPending = new(s.OldestPending.Seconds())
			source.Overdue = new(s.Overdue.Seconds())
			source.Dead = &s.Dead
			source.OldestDead = new(s.OldestDead.Seconds())
		}
		encoded.Sources = append(encoded.Sources, source)
	}
	return json.Marshal(encoded)
}

// UnmarshalJSON is the inverse of MarshalJSON.
func (b *Backlog) UnmarshalJSON(text []byte) error {
	var encoded backlogJSON
	if err := json.Unmarshal(text, &encoded); err != nil {
		return err
	}
	*b = Backlog{FailuresTable: encoded.FailuresTable, InboxTable: encoded.InboxTable, Sources: []SourceBacklog{}}
	for _, s := range encoded.Sources {
		b.Sources = append(b.Sources, SourceBacklog{
			Source:        s.Source,
			Failures:      orZero(s.Failures),
			Pending:       orZero(s.Pending),
			Retrying:      orZero(s.Retrying),
			Dead:          orZero(s.Dead),
			OldestFailure: fromSeconds(s.OldestFailure),
			OldestPending: fromSeconds(s.OldestPending),
			OldestDead:    fromSeconds(s.OldestDead),
			Overdue:       fromSeconds(s.Overdue),
			Capped:        s.Capped,
		})
	}
	return nil
}

func fromSeconds(seconds *float64) time.Duration {
	return time.Duration(orZero(seconds) * float64(time.Second))
}

func orZero[T int64 | float64](figure *T) T {
	if figure == nil {
		return 0
	}
	return *figure
}
