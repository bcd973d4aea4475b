package webhook

import (
	"context"
	"errors"
	"net/http"
)

// errDenialReplaced takes the place of a router's error. Some error handlers send its text to the client.
var errDenialReplaced = errors.New("webhook: the handler's response was replaced: see the server's log")

// watchWrites returns the function that checks a denial by the handler whose context is call.
func watchWrites(call context.Context) (checkDenial func() error) {
	return call.(interface{ WatchWrites() func() error }).WatchWrites()
}

// isDenial reports whether a status tells the client that it may not make its request now.
func isDenial(status int) bool {
	return status == http.StatusUnauthorized || status == http.StatusForbidden || status == http.StatusTooManyRequests
}

// refuseDenial is called for a denial that is about to roll back, and returns an error if that would discard a write. A rule that
// rejects the response has decided so. One that accepts it has not, because a router's error and a failed RPC cannot commit.
func (s *handlerState) refuseDenial(status int, header http.Header, body []byte) error {
	if s.checkDenial == nil {
		return nil
	}
	err := s.checkDenial()
	if err == nil || s.rules.reject(status, header, body) {
		return nil
	}
	return err
}
