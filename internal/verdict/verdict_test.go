package verdict_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"testing"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
	"github.com/gorm-idempotency/idempotency/internal/verdict"
)

// These tests follow the tables in the package comment. tests/decisions has the same cases on real databases.

var (
	errHandler   = errors.New("the handler's error")
	errPermanent = verdict.Permanent(errHandler)
)

// resultOf returns the error of a call, by applying the evidence in the documented order.
func resultOf(e verdict.Evidence, returned error, status int) error {
	e.Database = postgres.Dialect{}
	if err := cmp.Or(e.CheckAbort(returned), e.CheckIgnoredErrors()); err != nil {
		return e.Review(err)
	}
	return e.CheckResponse(status)
}

func TestResultOfAHandler(t *testing.T) {
	t.Parallel()
	timedOut := context.DeadlineExceeded

	for name, c := range map[string]struct {
		evidence verdict.Evidence
		returned error
		status   int
		want     error
		decision verdict.Decision
	}{
		"success":                 {decision: verdict.Ack},
		"error":                   {returned: errHandler, want: errHandler, decision: verdict.Retry},
		"skip":                    {returned: verdict.ErrSkip, want: verdict.ErrSkip, decision: verdict.Ack},
		"permanent":               {returned: errPermanent, want: errHandler, decision: verdict.DeadLetter},
		"handler's timeout":       {evidence: verdict.Evidence{RollbackCause: store.ErrHandlerTimeout}, want: store.ErrHandlerTimeout, decision: verdict.Retry},
		"no isolation level":      {evidence: verdict.Evidence{IsolationRefusal: verdict.ErrInvalidConfig}, want: verdict.ErrInvalidConfig, decision: verdict.Pause},
		"ignored rejection":       {evidence: verdict.Evidence{OwnRejection: verdict.ErrRefused}, want: verdict.ErrRefused, decision: verdict.Retry},
		"inner rejection":         {evidence: verdict.Evidence{Rejection: verdict.ErrRefused}, decision: verdict.Ack},
		"ignored failure":         {evidence: verdict.Evidence{Transient: timedOut}, want: timedOut, decision: verdict.Retry},
		"200 after a slow read":   {evidence: verdict.Evidence{Temporary: timedOut}, status: 200, decision: verdict.Ack},
		"404 after a slow read":   {evidence: verdict.Evidence{Temporary: timedOut}, status: 404, want: timedOut, decision: verdict.Retry},
		"200 after a lost write":  {evidence: verdict.Evidence{FailedWrite: "a"}, status: 200, want: store.ErrIgnoredFailure, decision: verdict.Retry},
		"422 after a lost write":  {evidence: verdict.Evidence{FailedWrite: "a"}, status: 422, decision: verdict.Ack},
		"skip after a slow read":  {evidence: verdict.Evidence{Temporary: timedOut}, returned: verdict.ErrSkip, want: timedOut, decision: verdict.Retry},
		"permanent, too late":     {evidence: verdict.Evidence{ContextErr: timedOut}, returned: errPermanent, want: timedOut, decision: verdict.Retry},
		"skip after a rejection":  {evidence: verdict.Evidence{Rejection: verdict.ErrRefused}, returned: verdict.ErrSkip, want: verdict.ErrRefused, decision: verdict.Retry},
		"permanent, and rejected": {evidence: verdict.Evidence{Rejection: verdict.ErrRefused}, returned: errPermanent, want: errHandler, decision: verdict.DeadLetter},
		"skip and a failure":      {returned: errors.Join(verdict.ErrSkip, errHandler), want: errHandler, decision: verdict.Retry},
		"skip of a joined call":   {returned: verdict.JoinedSkip(verdict.ErrSkip), want: verdict.ErrJoinedSkip, decision: verdict.Retry},
	} {
		err := resultOf(c.evidence, c.returned, c.status)
		if !errors.Is(err, c.want) || verdict.Decide(err) != c.decision {
			t.Errorf("%s: got %v and %q, want %v and %q", name, err, verdict.Decide(err), c.want, c.decision)
		}
	}
}

func TestResponsesThatCommitByDefault(t *testing.T) {
	t.Parallel()
	type commits struct{ webhook, request bool }
	for response, want := range map[verdict.Response]commits{
		{Status: 200}:                     {webhook: true, request: true},
		{Status: 302}:                     {request: true},
		{Status: 409}:                     {request: true},
		{Status: 422}:                     {request: true},
		{Status: 200, FailedRPC: true}:    {},
		{Status: 409, ForInFlight: true}:  {},
		{Status: 422, ForPermanent: true}: {},
		{Status: 401}:                     {},
		{Status: 403}:                     {},
		{Status: 408}:                     {},
		{Status: 425}:                     {},
		{Status: 429}:                     {},
		{Status: 500}:                     {},
	} {
		got := commits{
			webhook: response.MayCommit() && verdict.CommitsWebhook(response),
			request: response.MayCommit() && verdict.CommitsRequest(response),
		}
		if got != want {
			t.Errorf("%+v: got %+v, want %+v", response, got, want)
		}
	}
}

func TestDecideForTwoErrors(t *testing.T) {
	t.Parallel()
	invalidSource := idempotency.ValidateKey("", "e")
	invalidID := idempotency.ValidateKey("s", "")
	for _, c := range []struct {
		first, second error
		want          verdict.Decision
	}{
		{first: store.ErrOutcomeUnknown, second: errPermanent, want: verdict.Pause},
		{first: verdict.ErrSkip, second: errPermanent, want: verdict.Ack},
		{first: invalidSource, second: invalidID, want: verdict.Pause},
		{first: invalidID, second: invalidSource, want: verdict.DeadLetter},
		{first: verdict.ErrInvalidKey, second: invalidSource, want: verdict.Pause},
		{first: invalidSource, second: errPermanent, want: verdict.DeadLetter},
		{first: errPermanent, second: store.ErrInFlight, want: verdict.DeadLetter},
		{first: store.ErrInFlight, second: errHandler, want: verdict.Pause},
	} {
		err := fmt.Errorf("%w: %w", c.first, c.second)
		if got := verdict.Decide(err); got != c.want {
			t.Errorf("%v: got %q, want %q", err, got, c.want)
		}
	}
}
