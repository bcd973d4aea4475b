package sendersdk_test

import (
	"compress/flate"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"

	"connectrpc.com/connect"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/webhook"
)

type (
	number = wrapperspb.Int32Value
	rpcRun struct{ Run int32 }
)

// The first call fails and is rolled back, the second commits, and the third is a replay with headers and trailers.
func TestConnectCalls(t *testing.T) {
	t.Parallel()
	db := gormtest.Open(t)
	if err := db.AutoMigrate(&rpcRun{}); err != nil {
		t.Fatal(err)
	}
	var runs atomic.Int32
	work := func(ctx context.Context, trailer http.Header) error {
		run := runs.Add(1)
		trailer.Set("Place", "trailer")
		if err := db.WithContext(ctx).Create(&rpcRun{Run: run}).Error; err != nil || run > 1 {
			return err
		}
		return connect.NewError(connect.CodeUnavailable, errors.New("try again"))
	}
	// Both sides prefer an algorithm that the middleware cannot decode, so it must prevent them from negotiating it.
	noDecompressor := func() connect.Decompressor { return nil }
	deflate := func() connect.Compressor {
		writer, _ := flate.NewWriter(nil, flate.BestSpeed)
		return writer
	}
	mux := http.NewServeMux()
	mux.Handle("/s/Unary", connect.NewUnaryHandler("/s/Unary", func(ctx context.Context, r *connect.Request[number]) (*connect.Response[number], error) {
		response := connect.NewResponse(r.Msg)
		response.Header().Set("Place", "header")
		return response, work(ctx, response.Trailer())
	}))
	mux.Handle("/s/Stream", connect.NewServerStreamHandler("/s/Stream", func(ctx context.Context, r *connect.Request[number], stream *connect.ServerStream[number]) error {
		stream.ResponseHeader().Set("Place", "header")
		return errors.Join(stream.Send(r.Msg), work(ctx, stream.ResponseTrailer()))
	}, connect.WithCompression("deflate", noDecompressor, deflate)))
	acceptDeflate := connect.WithAcceptCompression("deflate", noDecompressor, deflate)

	for _, http2 := range []bool{false, true} {
		server := httptest.NewUnstartedServer(webhook.IdempotencyKey(db, func(*http.Request) string { return "me" })(mux))
		server.EnableHTTP2 = http2
		server.StartTLS()
		t.Cleanup(server.Close)
		for protocol, options := range map[string][]connect.ClientOption{
			"Connect":  {acceptDeflate},
			"gRPC":     {connect.WithGRPC()},
			"gRPC-Web": {connect.WithGRPCWeb(), acceptDeflate},
		} {
			for method, call := range map[string]rpcCall{"/s/Unary": callUnary, "/s/Stream": callStream} {
				name := fmt.Sprintf("%s %s http2=%v", protocol, method, http2)
				client := connect.NewClient[number, number](server.Client(), server.URL+method, options...)
				runs.Store(0)
				for i, want := range []string{"unavailable: try again", "7 [header] [trailer]", "7 [header] [trailer]"} {
					request := connect.NewRequest(wrapperspb.Int32(7))
					request.Header().Set("Idempotency-Key", name)
					if got := call(t.Context(), client, request); got != want {
						t.Errorf("%s, call %d: %q, want %q", name, i, got, want)
					}
				}
				var committed []int
				if err := db.Raw("DELETE FROM rpc_runs RETURNING run").Scan(&committed).Error; err != nil || fmt.Sprint(committed) != "[2]" {
					t.Errorf("%s: committed runs %v: %v", name, committed, err)
				}
			}
		}
	}
}

// rpcCall makes a call and describes its outcome.
type rpcCall func(context.Context, *connect.Client[number, number], *connect.Request[number]) string

func callUnary(ctx context.Context, client *connect.Client[number, number], request *connect.Request[number]) string {
	response, err := client.CallUnary(ctx, request)
	if err != nil {
		return err.Error()
	}
	return fmt.Sprint(response.Msg.GetValue(), response.Header()["Place"], response.Trailer()["Place"])
}

func callStream(ctx context.Context, client *connect.Client[number, number], request *connect.Request[number]) string {
	stream, err := client.CallServerStream(ctx, request)
	if err != nil {
		return err.Error()
	}
	defer stream.Close()
	var total int32
	for stream.Receive() {
		total += stream.Msg().GetValue()
	}
	if err := stream.Err(); err != nil {
		return err.Error()
	}
	return fmt.Sprint(total, stream.ResponseHeader()["Place"], stream.ResponseTrailer()["Place"])
}
