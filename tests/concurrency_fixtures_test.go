package tests

import (
	"errors"
	"sync"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// asyncCall is a call to Do that runs in its own goroutine.
type asyncCall struct {
	done   chan struct{}
	result *idempotency.Result
	err    error
}

// startCall calls Do in a new goroutine.
func startCall(db *gorm.DB, source, id string, body []byte, handler func(*gorm.DB) error, opts ...idempotency.Option) *asyncCall {
	call := &asyncCall{done: make(chan struct{})}
	go func() {
		defer close(call.done)
		call.result, call.err = idempotency.Do(db, source, id, body, handler, opts...)
	}()
	return call
}

// startOrderCall starts a delivery of an event of the source "s", with placeOrder as its handler.
func startOrderCall(db *gorm.DB, id string, opts ...idempotency.Option) *asyncCall {
	return startCall(db, "s", id, nil, placeOrder(id), opts...)
}

// wait waits for the call to return.
func (call *asyncCall) wait(t testing.TB) (*idempotency.Result, error) {
	t.Helper()
	requireClosed(t, call.done, "the delivery ends")
	return call.result, call.err
}

// keyHolder is a delivery that keeps its key in flight until release is called.
type keyHolder struct {
	*asyncCall

	// handlerErr receives the error that the handler returns.
	handlerErr chan error
}

// holdKey starts a delivery, and returns once it has claimed the key.
func holdKey(t testing.TB, db *gorm.DB, source, id string, body []byte) *keyHolder {
	t.Helper()
	running := make(chan struct{})
	handlerErr := make(chan error, 1)
	h := &keyHolder{
		handlerErr: handlerErr,
		asyncCall: startCall(db, source, id, body, func(tx *gorm.DB) error {
			close(running)
			if err := <-handlerErr; err != nil {
				return err
			}
			return placeOrder(id)(tx)
		}),
	}
	select {
	case <-running:
	case <-h.done:
		t.Fatalf("the holder returned before its handler ran: %v, %v", h.result, h.err)
	}
	t.Cleanup(func() { h.release(errors.New("the test is over")) })
	return h
}

// release makes the handler return err, or place an order if err is nil, and waits for the call to return.
func (h *keyHolder) release(err error) {
	select {
	case h.handlerErr <- err:
	default: // Already released.
	}
	<-h.done
}

// runConcurrently runs fn in several goroutines, and waits for them.
func runConcurrently(n int, fn func(i int) error) error {
	errs := make([]error, n)
	var goroutines sync.WaitGroup
	for i := range n {
		goroutines.Go(func() { errs[i] = fn(i) })
	}
	goroutines.Wait()
	return errors.Join(errs...)
}

// onGoroutine runs fn in a new goroutine, and waits for it.
func onGoroutine(fn func() error) error {
	return runConcurrently(1, func(int) error { return fn() })
}
