package txscope

import (
	"sync/atomic"
	"time"
)

// lifetime is how far a handler has got. Statements on other goroutines read it, and wait for its end.
type lifetime struct {
	// started is zero until the handler runs.
	started time.Time
	// timeout is nil without Config.Timeout.
	timeout *timeout
	// ended is closed once the transaction, or the handler's subtransaction, has ended.
	ended      chan struct{}
	returned   atomic.Bool
	rolledBack atomic.Bool
	// outlastedGuess is set once a call has waited in vain for the handler to end. See guess.go.
	outlastedGuess atomic.Bool
}

func (l *lifetime) start() {
	l.ended = make(chan struct{})
	l.started = time.Now()
}

func (l *lifetime) hasStarted() bool { return !l.started.IsZero() }

// Returned reports whether the handler has returned. After a failure, it is true only once the scope has ended.
func (l *lifetime) Returned() bool { return l.returned.Load() }

func (l *lifetime) end() {
	l.returned.Store(true)
	close(l.ended)
}

// endsSoon waits up to GuessWait for the handler to return. If it does, endsSoon also waits for its transaction to end, and returns true.
// Once a call has waited in vain, the later ones do not wait, because a handler may have many of them.
func (l *lifetime) endsSoon() bool {
	if !l.Returned() && !l.outlastedGuess.Load() {
		select {
		case <-l.ended:
		case <-time.After(GuessWait):
		}
	}
	if !l.Returned() {
		l.outlastedGuess.Store(true)
		return false
	}
	<-l.ended
	return true
}
