package idempotencygrpc_test

import (
	"context"
	"fmt"
	"log"
	"net"
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	pb "google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/contrib/idempotencygrpc"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// createMethod has no descriptor. The methods of pb.TestService have one.
const createMethod = "/shop.Orders/Create"

type order struct{ ID uint }

// shop is an application with its own database.
type shop struct {
	t   *testing.T
	db  *gorm.DB
	log *syncBuffer
}

// newShop uses the kind of database that the enclosing testdb.Each selects.
func newShop(t *testing.T, config idempotency.Config) *shop {
	t.Helper()
	database := testdb.Of(t)
	return newShopOn(t, database.Dialector(database.DSN(t)), config)
}

func newShopOn(t *testing.T, dialector gorm.Dialector, config idempotency.Config) *shop {
	t.Helper()
	text := &syncBuffer{}
	db, err := gorm.Open(dialector, &gorm.Config{Logger: logger.New(log.New(text, "", 0), logger.Config{LogLevel: logger.Warn})})
	requireNoError(t, err)
	pool, err := db.DB()
	requireNoError(t, err)
	t.Cleanup(func() { _ = pool.Close() })
	requireNoError(t, db.Use(idempotency.New(testdb.Configure(t, config))))
	requireNoError(t, db.AutoMigrate(&order{}))
	return &shop{t: t, db: db, log: text}
}

func customer(ctx context.Context) string {
	return strings.Join(metadata.ValueFromIncomingContext(ctx, "customer-bin"), "")
}

func (s *shop) interceptor(opts ...idempotencygrpc.Option) grpc.UnaryServerInterceptor {
	return idempotencygrpc.UnaryServerInterceptor(s.db, customer, opts...)
}

// create is a handler that inserts an order, and returns its ID.
func (s *shop) create(ctx context.Context, _ any) (any, error) {
	var created order
	if err := s.db.WithContext(ctx).Create(&created).Error; err != nil {
		return nil, err
	}
	return &pb.SimpleResponse{Username: fmt.Sprint("order ", created.ID)}, nil
}

// createThen returns a handler that inserts an order, and then returns what finish returns.
func (s *shop) createThen(finish func(ctx context.Context) (any, error)) grpc.UnaryHandler {
	return func(ctx context.Context, request any) (any, error) {
		if _, err := s.create(ctx, request); err != nil {
			return nil, err
		}
		return finish(ctx)
	}
}

// serve starts a server whose methods all call handler. Without interceptors it installs the default one.
func (s *shop) serve(handler grpc.UnaryHandler, interceptors ...grpc.UnaryServerInterceptor) client {
	if len(interceptors) == 0 {
		interceptors = append(interceptors, s.interceptor())
	}
	server := grpc.NewServer(grpc.ChainUnaryInterceptor(interceptors...))
	register(server, handler, "shop.Orders", "Create", "Cancel", "Get")
	register(server, handler, "shop.Catalog", "List", "Search", "Put")
	register(server, handler, "grpc.testing.TestService", "UnaryCall")
	return client{conn: connect(s.t, server)}
}

// register does what generated code does, for methods that take a pb.SimpleRequest.
func register(server *grpc.Server, handler grpc.UnaryHandler, service string, methods ...string) {
	description := &grpc.ServiceDesc{ServiceName: service}
	for _, method := range methods {
		description.Methods = append(description.Methods, grpc.MethodDesc{
			MethodName: method,
			Handler: func(_ any, ctx context.Context, decode func(any) error, intercept grpc.UnaryServerInterceptor) (any, error) {
				request := &pb.SimpleRequest{}
				if err := decode(request); err != nil {
					return nil, err
				}
				return intercept(ctx, request, &grpc.UnaryServerInfo{FullMethod: "/" + service + "/" + method}, handler)
			},
		})
	}
	server.RegisterService(description, nil)
}

func connect(t *testing.T, server *grpc.Server) *grpc.ClientConn {
	t.Helper()
	listener := bufconn.Listen(1 << 16)
	go server.Serve(listener)
	t.Cleanup(server.GracefulStop)
	dial := func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) }
	conn, err := grpc.NewClient("passthrough:///shop", grpc.WithContextDialer(dial), grpc.WithTransportCredentials(insecure.NewCredentials()))
	requireNoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

type client struct{ conn *grpc.ClientConn }

// reply is everything that a client receives.
type reply struct {
	message *pb.SimpleResponse
	header  metadata.MD
	trailer metadata.MD
	err     error
}

func (r reply) replayed() bool { return fmt.Sprint(r.header.Get("idempotent-replayed")) == "[true]" }

func tea() *pb.SimpleRequest { return &pb.SimpleRequest{Payload: &pb.Payload{Body: []byte("tea")}} }

// create orders tea for the customer c1.
func (c client) create(keys ...string) reply {
	return c.call(context.Background(), createMethod, "c1", tea(), keys...)
}

func (c client) call(ctx context.Context, method, caller string, request any, keys ...string) reply {
	ctx = metadata.NewOutgoingContext(ctx, metadata.MD{"customer-bin": {caller}, "idempotency-key": keys})
	r := reply{message: &pb.SimpleResponse{}}
	r.err = c.conn.Invoke(ctx, method, request, r.message, grpc.Header(&r.header), grpc.Trailer(&r.trailer))
	return r
}

// intercept calls an interceptor without a server, for values that gRPC would not transmit.
func intercept(interceptor grpc.UnaryServerInterceptor, key string, request any, handler grpc.UnaryHandler) (any, error) {
	ctx := metadata.NewIncomingContext(context.Background(), metadata.Pairs("customer-bin", "c1", "idempotency-key", key))
	return interceptor(ctx, request, &grpc.UnaryServerInfo{FullMethod: createMethod}, handler)
}

// requireRows checks the numbers of committed orders and keys.
func (s *shop) requireRows(orders, keys int64) {
	s.t.Helper()
	var gotOrders, gotKeys int64
	requireNoError(s.t, s.db.Model(&order{}).Count(&gotOrders).Error)
	requireNoError(s.t, s.db.Table("idempotency_keys").Count(&gotKeys).Error)
	if gotOrders != orders || gotKeys != keys {
		s.t.Fatalf("got %d orders and %d keys, want %d and %d", gotOrders, gotKeys, orders, keys)
	}
}

func (s *shop) requireLogged(text string) {
	s.t.Helper()
	if !strings.Contains(s.log.String(), text) {
		s.t.Errorf("the log does not contain %q:\n%s", text, s.log)
	}
}

func requireNoError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func requireProcessed(t *testing.T, r reply) {
	t.Helper()
	if r.err != nil || r.replayed() {
		t.Fatalf("got error %v and header %v, want a response from the handler", r.err, r.header)
	}
}

func requireReplayed(t *testing.T, r reply) {
	t.Helper()
	if r.err != nil || !r.replayed() {
		t.Fatalf("got error %v and header %v, want a replay", r.err, r.header)
	}
}

func requireStatus(t *testing.T, err error, code codes.Code, message string) {
	t.Helper()
	if got := status.Convert(err); got.Code() != code || got.Message() != message {
		t.Fatalf("got %v %q, want %v %q", got.Code(), got.Message(), code, message)
	}
}

func requireInternal(t *testing.T, err error) {
	t.Helper()
	requireStatus(t, err, codes.Internal, "internal error: see the server's log")
}

type syncBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func (b *syncBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.Write(p)
}

func (b *syncBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.String()
}
