package idempotencygrpc

import (
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// replayedName is the response header that marks a replay.
const replayedName = "idempotent-replayed"

var (
	errHeaderSent      = status.Error(codes.Internal, "idempotencygrpc: headers cannot be set after SendHeader")
	errHandlerReturned = status.Error(codes.Internal, "idempotencygrpc: metadata cannot be set after the handler has returned")
)

// recorder is the grpc.ServerTransportStream of a handler. It buffers metadata until the transaction has ended.
type recorder struct {
	method string

	mu         sync.Mutex
	header     metadata.MD
	trailer    metadata.MD
	headerSent bool
	closed     bool
}

func newRecorder(method string) *recorder {
	return &recorder{method: method, header: metadata.MD{}, trailer: metadata.MD{}}
}

func (r *recorder) Method() string { return r.method }

func (r *recorder) SetHeader(md metadata.MD) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.addHeader(md)
}

func (r *recorder) SendHeader(md metadata.MD) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	err := r.addHeader(md)
	r.headerSent = true
	return err
}

func (r *recorder) SetTrailer(md metadata.MD) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.closed {
		return errHandlerReturned
	}
	appendMetadata(r.trailer, md)
	return nil
}

// addHeader requires r.mu.
func (r *recorder) addHeader(md metadata.MD) error {
	if r.closed {
		return errHandlerReturned
	}
	if r.headerSent {
		return errHeaderSent
	}
	appendMetadata(r.header, md)
	r.header.Delete(replayedName) // The handler may forward the headers of a call that was a replay.
	return nil
}

// close returns the recorded metadata, which can no longer change.
func (r *recorder) close() (header, trailer metadata.MD) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.closed = true
	return r.header, r.trailer
}

func (r *recorder) isOpen() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return !r.closed
}

// appendMetadata copies src's values to dst, and converts their names to lower case.
func appendMetadata(dst, src metadata.MD) {
	for name, values := range src {
		dst.Append(name, values...)
	}
}
