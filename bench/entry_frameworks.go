package main

import (
	"context"
	"errors"
	"net"
	"net/http"
	"strings"

	"github.com/gin-gonic/gin"
	"github.com/gofiber/fiber/v3"
	echo4 "github.com/labstack/echo/v4"
	"github.com/labstack/echo/v5"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	pb "google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/gorm-idempotency/idempotency/contrib/idempotencyecho"
	"github.com/gorm-idempotency/idempotency/contrib/idempotencyecho4"
	"github.com/gorm-idempotency/idempotency/contrib/idempotencyfiber"
	"github.com/gorm-idempotency/idempotency/contrib/idempotencygin"
	"github.com/gorm-idempotency/idempotency/contrib/idempotencygrpc"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func (t *trial) gin() (sides, error) {
	reply := func(c *gin.Context, err error) {
		if err != nil {
			c.String(http.StatusInternalServerError, "%v", err)
			return
		}
		c.Data(http.StatusOK, jsonType, defaultHandler.response)
	}
	gin.SetMode(gin.ReleaseMode)
	router := gin.New()
	router.POST(baselinePath, func(c *gin.Context) { reply(c, t.requestByHand(c.Writer, c.Request)) })
	protect := idempotencygin.IdempotencyKey(t.db, func(*gin.Context) string { return customer }, webhook.MaxBody(maxBody))
	router.POST(libraryPath, protect, func(c *gin.Context) { reply(c, t.behindMiddleware(c.Request)) })
	return t.api(t.serve(router), unquoted), nil
}

func (t *trial) echo() (sides, error) {
	reply := func(c *echo.Context, err error) error {
		if err != nil {
			return err
		}
		return c.JSONBlob(http.StatusOK, defaultHandler.response)
	}
	router := echo.New()
	router.POST(baselinePath, func(c *echo.Context) error { return reply(c, t.requestByHand(c.Response(), c.Request())) })
	protect := idempotencyecho.IdempotencyKey(t.db, func(*echo.Context) string { return customer }, webhook.MaxBody(maxBody))
	router.POST(libraryPath, func(c *echo.Context) error { return reply(c, t.behindMiddleware(c.Request())) }, protect)
	return t.api(t.serve(router), unquoted), nil
}

func (t *trial) echo4() (sides, error) {
	reply := func(c echo4.Context, err error) error {
		if err != nil {
			return err
		}
		return c.JSONBlob(http.StatusOK, defaultHandler.response)
	}
	router := echo4.New()
	router.POST(baselinePath, func(c echo4.Context) error { return reply(c, t.requestByHand(c.Response(), c.Request())) })
	protect := idempotencyecho4.IdempotencyKey(t.db, func(echo4.Context) string { return customer }, webhook.MaxBody(maxBody))
	router.POST(libraryPath, func(c echo4.Context) error { return reply(c, t.behindMiddleware(c.Request())) }, protect)
	return t.api(t.serve(router), unquoted), nil
}

func (t *trial) fiber() (sides, error) {
	reply := func(c fiber.Ctx, err error) error {
		if err != nil {
			return err
		}
		c.Set("Content-Type", jsonType)
		return c.Send(defaultHandler.response)
	}
	app := fiber.New(fiber.Config{BodyLimit: maxBody})
	app.Post(baselinePath, func(c fiber.Ctx) error {
		return reply(c, t.withResponseByHand(c.Context(), scopedKey(c.Path(), c.Get(keyHeader)), c.Body(), defaultHandler.response))
	})
	protect := idempotencyfiber.IdempotencyKey(t.db, func(fiber.Ctx) string { return customer }, webhook.MaxBody(maxBody))
	app.Post(libraryPath, protect, func(c fiber.Ctx) error { return reply(c, t.write(t.db.WithContext(c.Context()), c.Get(keyHeader))) })

	serve := func(listener net.Listener) error {
		return app.Listener(listener, fiber.ListenConfig{DisableStartupMessage: true})
	}
	address, err := t.listen(serve, app.Shutdown)
	return t.api("http://"+address, unquoted), err
}

func (t *trial) grpc() (sides, error) {
	response := &pb.SimpleResponse{Payload: &pb.Payload{Body: defaultHandler.response}}
	baseline, baselineErr := t.callService(func(ctx context.Context, request *pb.SimpleRequest) (*pb.SimpleResponse, error) {
		body, requestErr := proto.MarshalOptions{Deterministic: true}.Marshal(request)
		stored, responseErr := proto.Marshal(response)
		if err := errors.Join(requestErr, responseErr); err != nil {
			return nil, err
		}
		return response, t.withResponseByHand(ctx, scopedKey(pb.TestService_UnaryCall_FullMethodName, keyOfCall(ctx)), body, stored)
	})
	protect := idempotencygrpc.UnaryServerInterceptor(t.db, func(context.Context) string { return customer })
	library, libraryErr := t.callService(func(ctx context.Context, _ *pb.SimpleRequest) (*pb.SimpleResponse, error) {
		return response, t.write(t.db.WithContext(ctx), keyOfCall(ctx))
	}, grpc.UnaryInterceptor(protect))
	return sides{baseline: baseline, library: library}, errors.Join(baselineErr, libraryErr)
}

func keyOfCall(ctx context.Context) string {
	return strings.Join(metadata.ValueFromIncomingContext(ctx, keyHeader), ",")
}

type unaryMethod func(context.Context, *pb.SimpleRequest) (*pb.SimpleResponse, error)

// service implements one method of gRPC's test service, which stands in for generated code.
type service struct {
	pb.UnimplementedTestServiceServer
	method unaryMethod
}

func (s service) UnaryCall(ctx context.Context, request *pb.SimpleRequest) (*pb.SimpleResponse, error) {
	return s.method(ctx, request)
}

// callService starts a gRPC server, and returns a side that calls it with the payload in a field of bytes.
func (t *trial) callService(method unaryMethod, opts ...grpc.ServerOption) (side, error) {
	server := grpc.NewServer(append(opts, grpc.MaxRecvMsgSize(maxBody))...)
	pb.RegisterTestServiceServer(server, service{method: method})
	address, err := t.listen(server.Serve, func() error {
		server.Stop()
		return nil
	})
	if err != nil {
		return nil, err
	}
	conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return nil, err
	}
	t.cleanup(conn.Close)
	client := pb.NewTestServiceClient(conn)
	return t.call(func(event string, body []byte) error {
		ctx := metadata.AppendToOutgoingContext(context.Background(), keyHeader, event)
		_, err := client.UnaryCall(ctx, &pb.SimpleRequest{Payload: &pb.Payload{Body: body}})
		return err
	}), nil
}

// listen runs a server on loopback until the trial ends, and returns its address.
func (t *trial) listen(serve func(net.Listener) error, stop func() error) (string, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", err
	}
	served := make(chan error, 1)
	go func() { served <- serve(listener) }()
	t.cleanup(func() error { return errors.Join(stop(), <-served) })
	return listener.Addr().String(), nil
}
