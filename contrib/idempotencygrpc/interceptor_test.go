package idempotencygrpc_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	pb "google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/grpc/reflection"
	reflectionpb "google.golang.org/grpc/reflection/grpc_reflection_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/contrib/idempotencygrpc"
	"github.com/gorm-idempotency/idempotency/internal/testrig/snapshottest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestConcurrentDuplicatesAreProcessedOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		s := newShop(t, idempotency.Config{Wait: time.Minute})
		var runs atomic.Int32
		c := s.serve(func(ctx context.Context, request any) (any, error) {
			response, err := s.create(ctx, request)
			if runs.Add(1) == 1 {
				return nil, status.Error(codes.Unavailable, "the first run fails")
			}
			return response, err
		})
		replies := make([]reply, 50)
		var group sync.WaitGroup
		for i := range replies {
			group.Go(func() { replies[i] = c.create("k") })
		}
		group.Wait()

		s.requireRows(1, 1)
		var stored order
		requireNoError(t, s.db.First(&stored).Error)
		outcomes := map[string]int{}
		for _, r := range replies {
			outcomes[fmt.Sprintf("%v %q %t", status.Code(r.err), r.message.GetUsername(), r.replayed())]++
		}
		want := map[string]int{
			`Unavailable "" false`:                        1,
			fmt.Sprintf(`OK "order %d" false`, stored.ID): 1,
			fmt.Sprintf(`OK "order %d" true`, stored.ID):  48,
		}
		if fmt.Sprint(outcomes) != fmt.Sprint(want) {
			t.Errorf("got %v, want %v", outcomes, want)
		}
	})
}

func TestKeysAreScopedToMethodAndCaller(t *testing.T) {
	t.Parallel()
	long := strings.Repeat("c", 2000)
	calls := []struct{ method, caller, key string }{
		{createMethod, "c1", "k"},
		{createMethod, "c1", "K"},
		{createMethod, "c2", "k"},
		{"/shop.Orders/Cancel", "c1", "k"},
		{createMethod, "a b", "c"},
		{createMethod, "a", "b c"},
		{createMethod, `a" "b`, "c"},
		{createMethod, "a", `"b" c`},
		{createMethod, "\x00\xff\n", "k"},
		{createMethod, "\x00\xfe\n", "k"},
		{createMethod, long + "1", strings.Repeat("k", 255)},
		{createMethod, long + "2", strings.Repeat("k", 255)},
	}
	testdb.Each(t, func(t *testing.T) {
		s := newShop(t, idempotency.Config{})
		c := s.serve(s.create)
		for _, call := range calls {
			first := c.call(t.Context(), call.method, call.caller, tea(), call.key)
			requireProcessed(t, first)
			retry := c.call(t.Context(), call.method, call.caller, tea(), " "+call.key+" ")
			requireReplayed(t, retry)
			if !proto.Equal(retry.message, first.message) {
				t.Errorf("replayed %v, want %v", retry.message, first.message)
			}
		}
		s.requireRows(int64(len(calls)), int64(len(calls)))
	})
}

func TestBadKeyOrCallerRejectsOnlyThatCall(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		observed := make(chan idempotency.Observation, 1)
		s := newShop(t, idempotency.Config{Observe: func(_ context.Context, o idempotency.Observation) { observed <- o }})
		c := s.serve(s.create)
		for problem, keys := range map[string][]string{
			"is missing: send a unique value, such as a UUID, and reuse it for retries": nil,
			"is empty": {""},
			"is a placeholder for a missing value: send a unique value, such as a UUID": {"undefined"},
			"has 2 values: send only one":                {"k", "k"},
			"has 256 bytes, and at most 255 are allowed": {strings.Repeat("k", 256)},
		} {
			requireStatus(t, c.create(keys...).err, codes.InvalidArgument, "the idempotency-key metadata "+problem)
			s.requireLogged(createMethod + ": returned InvalidArgument: the idempotency-key metadata " + problem)
			if o := <-observed; o.Kind != idempotency.Refused || o.Source != "grpc" || !errors.Is(o.Err, idempotency.ErrInvalidKey) {
				t.Errorf("%s: observed %+v", problem, o)
			}
		}

		_, err := intercept(s.interceptor(), "clé", tea(), s.create)
		requireStatus(t, err, codes.InvalidArgument, "the idempotency-key metadata has a character that is not printable ASCII")
		<-observed

		requireStatus(t, c.call(t.Context(), createMethod, "", tea(), "k").err, codes.Unauthenticated, "the call is not authenticated")
		if o := <-observed; o.Kind != idempotency.Refused {
			t.Errorf("observed %+v for a call without a caller", o)
		}
		s.requireRows(0, 0)

		requireProcessed(t, c.create("k"))
		s.requireRows(1, 1)
	})
}

func TestPanicInObserveDoesNotChangeARejection(t *testing.T) {
	t.Parallel()
	s := newShop(t, idempotency.Config{Observe: func(context.Context, idempotency.Observation) { panic("broken") }})
	requireStatus(t, s.serve(s.create).create("").err, codes.InvalidArgument, "the idempotency-key metadata is empty")
	s.requireLogged("Config.Observe panicked")
}

func TestOptionalPassesOnlyCallsWithoutAKey(t *testing.T) {
	t.Parallel()
	s := newShop(t, idempotency.Config{})
	c := s.serve(s.create, s.interceptor(idempotencygrpc.Optional()))
	requireProcessed(t, c.create())
	requireProcessed(t, c.create())
	requireProcessed(t, c.create("k"))
	requireReplayed(t, c.create("k"))
	requireStatus(t, c.create("").err, codes.InvalidArgument, "the idempotency-key metadata is empty")
	s.requireRows(3, 1)
}

// parseFile builds a descriptor from a FileDescriptorProto in text format.
func parseFile(text string) protoreflect.FileDescriptor {
	var file descriptorpb.FileDescriptorProto
	if err := prototext.Unmarshal([]byte(text), &file); err != nil {
		panic(err)
	}
	descriptor, err := protodesc.NewFile(&file, protoregistry.GlobalFiles)
	if err != nil {
		panic(err)
	}
	return descriptor
}

func init() {
	const types = `input_type: ".grpc.testing.SimpleRequest" output_type: ".grpc.testing.SimpleResponse"`
	err := protoregistry.GlobalFiles.RegisterFile(parseFile(`
		name: "catalog.proto" package: "shop" dependency: "grpc/testing/messages.proto"
		service { name: "Catalog"
			method { name: "Search" ` + types + ` options { idempotency_level: NO_SIDE_EFFECTS } }
			method { name: "Put" ` + types + ` options { idempotency_level: IDEMPOTENT } }
			method { name: "List" ` + types + ` } }`))
	if err != nil {
		panic(err)
	}
}

func TestExemptMethodsNeedNoKey(t *testing.T) {
	t.Parallel()
	s := newShop(t, idempotency.Config{})
	for _, test := range []struct {
		method string
		exempt []string
		want   codes.Code
	}{
		{"/shop.Catalog/Search", nil, codes.OK},
		{"/shop.Catalog/Put", nil, codes.InvalidArgument},
		{"/shop.Catalog/List", nil, codes.InvalidArgument},
		{"/shop.Catalog/List", []string{"/shop.Catalog/"}, codes.OK},
		{"/shop.Orders/Get", []string{"/shop.Catalog/", "/shop.Orders/Get"}, codes.OK},
		{createMethod, []string{"/shop.Catalog/", "/shop.Orders/Get", "/shop.Orders/C", "/shop/"}, codes.InvalidArgument},
		{pb.TestService_UnaryCall_FullMethodName, nil, codes.InvalidArgument},
	} {
		c := s.serve(s.create, s.interceptor(idempotencygrpc.Exempt(test.exempt...)))
		if got := status.Code(c.call(t.Context(), test.method, "c1", tea()).err); got != test.want {
			t.Errorf("%s with Exempt(%q): got %v, want %v", test.method, test.exempt, got, test.want)
		}
	}

	c := s.serve(s.create)
	for range 2 {
		requireProcessed(t, c.call(t.Context(), "/shop.Catalog/Search", "c1", tea(), "ignored"))
	}
	s.requireRows(5, 0)
}

func TestHealthChecksAndReflectionNeedNoKeyOrCaller(t *testing.T) {
	t.Parallel()
	server := grpc.NewServer(grpc.UnaryInterceptor(newShop(t, idempotency.Config{}).interceptor()))
	healthpb.RegisterHealthServer(server, health.NewServer())
	reflection.Register(server)
	conn := connect(t, server)

	_, err := healthpb.NewHealthClient(conn).Check(t.Context(), &healthpb.HealthCheckRequest{})
	requireNoError(t, err)

	stream, err := reflectionpb.NewServerReflectionClient(conn).ServerReflectionInfo(t.Context())
	requireNoError(t, err)
	requireNoError(t, stream.Send(&reflectionpb.ServerReflectionRequest{MessageRequest: &reflectionpb.ServerReflectionRequest_ListServices{}}))
	_, err = stream.Recv()
	requireNoError(t, err)
}

func TestInterceptorInstalledTwiceProcessesOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		s := newShop(t, idempotency.Config{})
		same := s.interceptor()
		c := s.serve(s.create, same, same, s.interceptor())
		requireProcessed(t, c.create("k"))
		requireReplayed(t, c.create("k"))
		s.requireRows(1, 1)

		otherCaller := idempotencygrpc.UnaryServerInterceptor(s.db, func(context.Context) string { return "other" })
		c = s.serve(s.create, same, otherCaller)
		requireProcessed(t, c.create("k2"))
		requireReplayed(t, c.create("k2"))
		s.requireRows(2, 3)
	})
}

func TestContextOfAFinishedHandlerDoesNotBypassTheKey(t *testing.T) {
	t.Parallel()
	s := newShop(t, idempotency.Config{})
	var retained context.Context
	_, err := intercept(s.interceptor(), "k", tea(), func(ctx context.Context, request any) (any, error) {
		retained = ctx //nolint:fatcontext // The test needs a context that outlives its handler.
		return s.create(ctx, request)
	})
	requireNoError(t, err)
	_, err = s.interceptor()(retained, tea(), &grpc.UnaryServerInfo{FullMethod: createMethod}, s.create)
	requireNoError(t, err)
	s.requireRows(1, 1)
}

func TestInvalidSetupPanics(t *testing.T) {
	t.Parallel()
	s := newShop(t, idempotency.Config{})
	database := testdb.Of(t)
	pool, err := s.db.DB()
	requireNoError(t, err)
	unregistered, err := gorm.Open(database.PoolDialector(pool))
	requireNoError(t, err)

	for want, setup := range map[string]func(){
		"caller is nil":                  func() { idempotencygrpc.UnaryServerInterceptor(s.db, nil) },
		"plugin not registered":          func() { idempotencygrpc.UnaryServerInterceptor(unregistered, customer) },
		`invalid name "Get"`:             func() { s.interceptor(idempotencygrpc.Exempt("Get")) },
		`invalid name "/shop.Orders"`:    func() { s.interceptor(idempotencygrpc.Exempt("/shop.Orders")) },
		`invalid name "shop.Orders/Get"`: func() { s.interceptor(idempotencygrpc.Exempt("shop.Orders/Get")) },
		`invalid name "/shop.Orders/*"`:  func() { s.interceptor(idempotencygrpc.Exempt("/shop.Orders/*")) },
	} {
		if got := fmt.Sprint(recovered(setup)); !strings.Contains(got, want) {
			t.Errorf("got the panic %q, want one with %q", got, want)
		}
	}
}

func recovered(fn func()) (value any) {
	defer func() { value = recover() }()
	fn()
	return nil
}

func TestRowLockIsEnoughAtRepeatableRead(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, level := range snapshottest.Levels {
			s := newShop(t, idempotency.Config{Isolation: level})
			ledger := snapshottest.New(t, s.db)
			c := s.serve(func(ctx context.Context, _ any) (any, error) {
				return &pb.SimpleResponse{}, ledger.Handle(s.db.WithContext(ctx))
			})
			requireProcessed(t, c.create("k"))
			ledger.RequireCurrentReads()
		}
	}, testdb.MySQL)
}

func TestClientErrorThatWouldDiscardAWriteIsRefused(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, code := range []codes.Code{
			codes.InvalidArgument, codes.NotFound, codes.AlreadyExists, codes.FailedPrecondition, codes.OutOfRange,
			codes.Unauthenticated, codes.PermissionDenied, codes.ResourceExhausted,
		} {
			s := newShop(t, idempotency.Config{})
			deny := func(context.Context) (any, error) { return nil, status.Error(code, "wrong PIN") }
			requireInternal(t, s.serve(s.createThen(deny)).create("k").err)
			s.requireLogged("make it in an earlier middleware or interceptor")
			s.requireRows(0, 0)

			withoutWrite := s.serve(func(ctx context.Context, _ any) (any, error) { return deny(ctx) })
			requireStatus(t, withoutWrite.create("k").err, code, "wrong PIN")
		}

		s := newShop(t, idempotency.Config{})
		conflict := func(context.Context) (any, error) { return nil, status.Error(codes.Aborted, "try again") }
		requireStatus(t, s.serve(s.createThen(conflict)).create("k").err, codes.Aborted, "try again")
	})
}

func TestIsolationRefusalReplacesTheHandlersStatus(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		s := newShopOn(t, testdb.Of(t).Dialector(testdb.Of(t).DSN(t)+"&default_transaction_isolation=repeatable%20read"), idempotency.Config{})
		requireInternal(t, s.serve(func(ctx context.Context, _ any) (any, error) {
			s.db.WithContext(ctx).Exec("SELECT 1 FROM orders FOR UPDATE")
			return nil, status.Error(codes.NotFound, "no order")
		}).create("k").err)
		s.requireLogged("Config.Isolation must be set")
	}, testdb.PostgreSQL)
}
