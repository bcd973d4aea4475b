// Package idempotencygrpc provides a gRPC server interceptor that processes a unary call once per idempotency key.
// Streaming calls are not protected. The [README] has a complete program, and the other limitations.
//
// # Status codes
//
// The client receives a handler's error unchanged, with two exceptions. An error without a status becomes Unavailable if a
// transient database failure caused it. [After a write], a client error, such as InvalidArgument or PermissionDenied, becomes
// Internal, and an error without a status keeps only its text. Aborted and Canceled are not client errors.
//
// The interceptor's own errors have these codes:
//
//   - InvalidArgument if the key is missing, empty, repeated, a placeholder, longer than 255 bytes or not printable ASCII.
//   - Unauthenticated if the caller's ID is "".
//   - FailedPrecondition if the key was already used with a different request.
//   - Aborted if a call with the same key is still in flight after Config.Wait.
//   - Unavailable if the database is unavailable, or the outcome of the commit is unknown.
//   - ResourceExhausted if the response exceeds Config.MaxResponseBytes.
//   - Canceled or DeadlineExceeded if the call's context ends, or the handler times out.
//   - Internal otherwise. The cause is written to db's logger.
//
// # Timeouts
//
// If the client cancels the call, disconnects or reaches its own deadline, a handler that has started gets 30 more seconds,
// and its response is stored for the retry. Config.HandlerTimeout applies immediately, and so does an outer interceptor's
// deadline if it is earlier than the client's.
//
// The package may import gRPC, protobuf, GORM, the library's public API, and its packages verdict, txscope and logline.
//
// [After a write]: https://github.com/gorm-idempotency/idempotency/blob/main/docs/http-middleware.md#denials-after-a-write
// [README]: https://github.com/gorm-idempotency/idempotency/blob/main/contrib/idempotencygrpc/README.md
package idempotencygrpc

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// UnaryServerInterceptor returns an interceptor that processes a call once per method, caller and idempotency-key metadata.
// Retries must have the same request message. They skip the handler and receive the stored response, headers and trailers,
// with the header idempotent-replayed: true.
//
// The handler writes through db.WithContext(ctx). Its writes commit together with its response, and roll back after any
// error or panic. The package comment has the status codes and timeouts.
//
// caller returns a stable ID of the authenticated caller, not an access token. Install the interceptor after authentication
// and authorization, because a replay skips every interceptor that follows this one.
//
// By default, every method needs a key, except for health checks, reflection, channelz and methods with the option
// idempotency_level = NO_SIDE_EFFECTS. Use [Exempt] for other read-only methods. grpc.SetSendCompressor and
// grpc.ClientSupportedCompressors fail in the handler, so call them in an outer interceptor.
//
// UnaryServerInterceptor panics if db does not have the plugin, caller is nil or an option is invalid.
func UnaryServerInterceptor(db *gorm.DB, caller func(context.Context) string, opts ...Option) grpc.UnaryServerInterceptor {
	if caller == nil {
		panic("idempotencygrpc: UnaryServerInterceptor: caller is nil: pass a function that returns the ID of the authenticated caller")
	}
	config, err := idempotency.ConfigOf(db)
	if err != nil {
		panic(fmt.Errorf("idempotencygrpc: %w", err))
	}
	i := &interceptor{db: db, caller: caller, observe: config.Observe, settings: settings{keyName: defaultKeyName, gracePeriod: gracePeriod}}
	for _, opt := range opts {
		opt(&i.settings)
	}
	return i.intercept
}

// Option configures [UnaryServerInterceptor].
type Option func(*settings)

type settings struct {
	keyName     string
	optional    bool
	exempt      []string
	gracePeriod time.Duration
}

// Optional passes calls without idempotency-key metadata to the handler, without deduplication. By default they are
// rejected with InvalidArgument.
//
// It logs one warning if such a call has a key under another usual name, such as x-idempotency-key: see [KeyMetadata]. It
// logs another if the first call from grpc-gateway has no key, because the gateway drops that header by default.
func Optional() Option { return func(s *settings) { s.optional = true } }

// KeyMetadata sets the case-insensitive name of the metadata that has the key. Defaults to idempotency-key. The name is not
// part of the stored key, so existing keys remain valid.
func KeyMetadata(name string) Option {
	return func(s *settings) {
		s.keyName = strings.ToLower(name)
		if !isMetadataName(s.keyName) {
			panic(fmt.Sprintf(`idempotencygrpc: KeyMetadata: invalid name %q: pass a name such as "x-idempotency-key"`, name))
		}
	}
}

// Exempt passes calls of the given methods to the handler, with or without a key. A name is a full method name, such as
// "/shop.v1.Orders/GetOrder", or a service followed by a slash, such as "/shop.v1.Catalog/".
func Exempt(names ...string) Option {
	return func(s *settings) {
		for _, name := range names {
			service, method := splitMethod(name)
			wellFormed := service != "" && name == "/"+service+"/"+method && !strings.ContainsAny(service+method, "/* ")
			if !wellFormed {
				panic(fmt.Sprintf(`idempotencygrpc: Exempt: invalid name %q: use "/package.Service/Method" or "/package.Service/"`, name))
			}
		}
		s.exempt = append(s.exempt, names...)
	}
}

type interceptor struct {
	db       *gorm.DB
	caller   func(context.Context) string
	observe  func(context.Context, idempotency.Observation)
	settings settings

	// These keep each warning from being logged again.
	warnedOfDeadline atomic.Bool
	warnedOfSpelling atomic.Bool
	sawGateway       atomic.Bool
}

func (i *interceptor) intercept(ctx context.Context, request any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	if isExempt(info.FullMethod, i.settings.exempt) {
		return handler(ctx, request)
	}
	keys := metadata.ValueFromIncomingContext(ctx, i.settings.keyName)
	if i.settings.optional && len(keys) == 0 {
		i.warnOfMissedKey(ctx, info.FullMethod)
		return handler(ctx, request)
	}
	if i.settings.optional && isFromGateway(ctx) {
		i.sawGateway.Store(true)
	}
	c := &call{interceptor: i, method: info.FullMethod, request: request, handler: handler}
	id, err := i.eventID(info.FullMethod, i.caller(ctx), keys)
	if err != nil {
		return nil, c.reject(ctx, err)
	}
	if holdsKey(ctx, id) {
		return handler(ctx, request) // The interceptor is installed twice.
	}
	c.id = id
	return c.serve(ctx)
}
