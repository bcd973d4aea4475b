package store

import "time"

// MismatchReason is the reason that is stored for a digest mismatch. Queries compare stored rows with it, so it must
// never change.
const MismatchReason = "event id reused with another payload"

// Failure is one or more failed deliveries of an event.
type Failure struct {
	Key    Key
	Times  int64
	First  time.Time
	Last   time.Time
	Reason string

	// KeyChecked means that the delivery claimed the key or compared its digest. Other failures, such as a cancelled
	// duplicate, do not replace a recorded digest mismatch, which would remove the event from the list.
	KeyChecked bool
}

// Add merges a failure of the same event that was recorded later.
func (f *Failure) Add(later Failure) {
	f.Times += later.Times
	if f.Reason == MismatchReason && !later.KeyChecked {
		return
	}
	f.Reason = later.Reason
	f.KeyChecked = f.KeyChecked || later.KeyChecked
	if later.Last.After(f.Last) {
		f.Last = later.Last
	}
}
