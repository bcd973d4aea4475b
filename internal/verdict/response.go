package verdict

import (
	"cmp"
	"fmt"
	"slices"
)

// The root package must not link net/http, which has names for these statuses.
const (
	minSuccess           = 200
	minRedirect          = 300
	minClientError       = 400
	statusRequestTimeout = 408
	statusTooEarly       = 425
	minServerError       = 500
)

// Response is what the HTTP middleware knows about its handler's response.
type Response struct {
	Status int

	// FailedRPC reports a failed call of gRPC, gRPC-Web or Connect, whose HTTP status can be 200.
	FailedRPC bool

	// ForInFlight and ForPermanent report that the library has written the response, for that error.
	ForInFlight  bool
	ForPermanent bool
}

// MayCommit is false if not even the application's rule can commit the response. If the one for ErrInFlight were stored, no
// retry could succeed.
func (r Response) MayCommit() bool {
	return r.Status < minServerError && !r.FailedRPC && !r.ForInFlight
}

// CommitsWebhook is the default rule for a webhook, whose provider retries after any failure.
func CommitsWebhook(r Response) bool { return IsSuccess(r.Status) && !r.ForPermanent }

// IsSuccess reports whether an HTTP status is 2xx.
func IsSuccess(status int) bool { return status >= minSuccess && status < minRedirect }

// CommitsRequest is the default rule for an API request. A response commits if it also applies to retries.
func CommitsRequest(r Response) bool {
	asksForRetry := r.Status == statusRequestTimeout || r.Status == statusTooEarly
	return !asksForRetry && !IsDenial(r.Status) && !r.ForPermanent
}

// denial is a response that tells a client that it may not make its request now. It is not stored, so that a retry with a new
// token runs the handler. If the handler has written, neither outcome is safe: a rollback discards a count of wrong PINs, and a
// commit lets each retry repeat a debit. The middleware and the interceptor therefore replace such a denial with a failure.
type denial struct {
	status      int
	grpcCode    string
	connectCode string
}

var denials = []denial{
	{status: 401, grpcCode: "16", connectCode: "unauthenticated"},
	{status: 403, grpcCode: "7", connectCode: "permission_denied"},
	{status: 429, grpcCode: "8", connectCode: "resource_exhausted"},
}

// IsDenial reports whether an HTTP status is a denial.
func IsDenial(status int) bool {
	return slices.ContainsFunc(denials, func(d denial) bool { return d.status == status })
}

// IsGRPCDenial is IsDenial for a gRPC code, in decimal.
func IsGRPCDenial(code string) bool {
	return slices.ContainsFunc(denials, func(d denial) bool { return d.grpcCode == code })
}

// IsConnectDenial is IsDenial for a code of the Connect protocol.
func IsConnectDenial(code string) bool {
	return slices.ContainsFunc(denials, func(d denial) bool { return d.connectCode == code })
}

// DeniedAfterWriteError replaces a denial whose rollback would discard a write. Table may be empty.
type DeniedAfterWriteError struct{ Table string }

func (e DeniedAfterWriteError) Error() string {
	return fmt.Sprintf("idempotency: the handler denied its caller after a write to %s, which was rolled back; "+
		"if that write must last, as a count of wrong PINs must, make it in an earlier middleware or interceptor; "+
		"if not, deny first, roll it back in a Transaction, or pass webhook.CommitIf a rule that rejects the status: "+
		"see docs/http-middleware.md#denials-after-a-write", cmp.Or(e.Table, "a table"))
}

// Reason returns the text shown in the list of failed events. See docs/troubleshooting.md.
func (DeniedAfterWriteError) Reason() string {
	return "the handler denied its caller after a write, which was rolled back"
}
