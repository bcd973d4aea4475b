package idempotencygrpc_test

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	pb "google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/protoadapt"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestMetadataIsReplayed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		s := newShop(t, idempotency.Config{})
		outer := func(ctx context.Context, request any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
			response, err := handler(ctx, request)
			return response, errors.Join(err, grpc.SetHeader(ctx, metadata.Pairs("outer", "o")))
		}
		c := s.serve(s.createThen(func(ctx context.Context) (any, error) {
			method, _ := grpc.Method(ctx)
			err := errors.Join(
				grpc.SetHeader(ctx, metadata.Pairs("list", "b", "list", "", "raw-bin", "\x00\xff\n", "method", method)),
				grpc.SetHeader(ctx, metadata.Pairs("set-cookie", "session=1", "idempotent-replayed", "true")),
				grpc.SendHeader(ctx, metadata.MD{"List": {"a"}}),
				grpc.SetTrailer(ctx, metadata.Pairs("list", "t", "raw-bin", "\x80", "raw-bin", "")),
			)
			if grpc.SetHeader(ctx, metadata.Pairs("late", "x")) == nil {
				t.Error("SetHeader succeeded after SendHeader")
			}
			return &pb.SimpleResponse{}, err
		}), outer, s.interceptor())

		header := metadata.MD{
			"content-type": {"application/grpc"},
			"list":         {"b", "", "a"},
			"raw-bin":      {"\x00\xff\n"},
			"method":       {createMethod},
			"outer":        {"o"},
		}
		trailer := metadata.MD{"list": {"t"}, "raw-bin": {"\x80", ""}}
		for _, extra := range []metadata.MD{{"set-cookie": {"session=1"}}, {"idempotent-replayed": {"true"}}} {
			r := c.create("k")
			requireNoError(t, r.err)
			r.header.Delete("grpc-accept-encoding")
			if want := metadata.Join(header, extra); !reflect.DeepEqual(r.header, want) || !reflect.DeepEqual(r.trailer, trailer) {
				t.Errorf("got %q and %q, want %q and %q", r.header, r.trailer, want, trailer)
			}
		}
		s.requireRows(1, 1)
	})
}

func TestHeadersSentByAnOuterInterceptorDoNotFailTheCall(t *testing.T) {
	t.Parallel()
	s := newShop(t, idempotency.Config{})
	outer := func(ctx context.Context, request any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
		_ = grpc.SendHeader(ctx, nil)
		return handler(ctx, request)
	}
	c := s.serve(s.create, outer, s.interceptor())
	requireNoError(t, c.create("k").err)
	requireNoError(t, c.create("k").err)
	s.requireLogged("the response metadata was not sent")
	s.requireRows(1, 1)
}

// legacyNote has only the methods of a message from github.com/golang/protobuf before version 1.4.
type legacyNote struct {
	Text string `protobuf:"bytes,2,opt,name=text,proto3"`
}

func (n *legacyNote) Reset()         { *n = legacyNote{} }
func (n *legacyNote) String() string { return n.Text }
func (*legacyNote) ProtoMessage()    {}

func init() {
	if err := protoregistry.GlobalTypes.RegisterMessage(protoadapt.MessageV2Of(&legacyNote{}).ProtoReflect().Type()); err != nil {
		panic(err)
	}
}

func TestOuterInterceptorsSeeTheHandlersResponseType(t *testing.T) {
	t.Parallel()
	tests := []struct {
		method   string
		response any
		want     string
	}{
		{pb.TestService_UnaryCall_FullMethodName, &pb.SimpleResponse{Username: "declared"}, "declared"},
		{createMethod, &pb.SimpleResponse{Username: "undeclared"}, "undeclared"},
		{createMethod, &legacyNote{Text: "legacy"}, "legacy"},
		{createMethod, &pb.Empty{}, ""},
		{createMethod, (*pb.SimpleResponse)(nil), ""},
		{createMethod, nil, ""},
	}
	testdb.Each(t, func(t *testing.T) {
		s := newShop(t, idempotency.Config{})
		for i, test := range tests {
			outer := func(ctx context.Context, request any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
				response, err := handler(ctx, request)
				if reflect.TypeOf(response) != reflect.TypeOf(test.response) {
					t.Errorf("got a %T, want a %T", response, test.response)
				}
				return response, err
			}
			c := s.serve(s.createThen(func(context.Context) (any, error) { return test.response, nil }), outer, s.interceptor())
			first := c.call(t.Context(), test.method, "c1", tea(), fmt.Sprint(i))
			requireProcessed(t, first)
			retry := c.call(t.Context(), test.method, "c1", tea(), fmt.Sprint(i))
			requireReplayed(t, retry)
			if first.message.GetUsername() != test.want || !proto.Equal(retry.message, first.message) {
				t.Errorf("%T: got %v and then %v, want %q", test.response, first.message, retry.message, test.want)
			}
		}
		s.requireRows(int64(len(tests)), int64(len(tests)))
	})
}

func TestUnstorableResponseRollsBackAndSendsNothing(t *testing.T) {
	t.Parallel()
	unregistered := parseFile(`name: "u.proto" message_type { name: "Unregistered" }`).Messages().Get(0)
	tests := []struct {
		logged   string
		response any
		trailer  string
	}{
		{"string is not a protobuf message", "text", ""},
		{"invalid UTF-8", &pb.SimpleResponse{Username: "\xff"}, ""},
		{"register the message Unregistered", dynamicpb.NewMessage(unregistered), ""},
		{"would be replayed as a *grpc_testing.Empty", dynamicpb.NewMessage((&pb.Empty{}).ProtoReflect().Descriptor()), ""},
		{"a control character", &pb.Empty{}, "\n"},
	}
	testdb.Each(t, func(t *testing.T) {
		s := newShop(t, idempotency.Config{MaxResponseBytes: 1000})
		respond := func(response any, trailer string) error {
			r := s.serve(s.createThen(func(ctx context.Context) (any, error) {
				_ = grpc.SetTrailer(ctx, metadata.Pairs("receipt", trailer))
				return response, grpc.SendHeader(ctx, metadata.Pairs("receipt", "1"))
			})).create("k")
			if r.header["receipt"] != nil || r.trailer["receipt"] != nil {
				t.Errorf("got header %v and trailer %v", r.header, r.trailer)
			}
			s.requireRows(0, 0)
			return r.err
		}
		for _, test := range tests {
			requireInternal(t, respond(test.response, test.trailer))
			s.requireLogged(test.logged)
		}
		err := respond(&pb.SimpleResponse{Username: strings.Repeat("x", 1000)}, "")
		requireStatus(t, err, codes.ResourceExhausted, "the response is too large to store, so the call was rolled back")
	})
}

// This row was written by the first version. Never change it: deployed databases hold rows like it.
const (
	goldenID     = `/grpc.testing.TestService/UnaryCall "caf\u00e9 \"1\"" key 1`
	goldenHeader = `{"Content-Type":["application/x-protobuf"],"Header-list":["b","a"],"Header-raw-bin":["AP8="],` +
		`"Message-Type":["grpc.testing.SimpleResponse"],"Trailer-cost":["3"]}`
	goldenBody    = "\x12\x07order 1"
	goldenRequest = "\x1a\x05\x12\x03tea"
	goldenSum     = "8353e5aa05948aeeafd5c6c0a4f73b1152f51492f99cd38b2ebb31aafa69ebce"
)

func callGolden(t *testing.T, c client) reply {
	t.Helper()
	return c.call(t.Context(), pb.TestService_UnaryCall_FullMethodName, `café "1"`, tea(), "key 1")
}

func TestStoredFormatIsWritten(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		s := newShop(t, idempotency.Config{})
		c := s.serve(func(ctx context.Context, request any) (any, error) {
			_ = grpc.SetHeader(ctx, metadata.Pairs("list", "b", "list", "a", "raw-bin", "\x00\xff"))
			_ = grpc.SetTrailer(ctx, metadata.Pairs("cost", "3"))
			return s.create(ctx, request)
		})
		requireProcessed(t, callGolden(t, c))

		row := gormtest.RequireKey(t, s.db, "grpc", goldenID)
		var fields map[string][]string
		requireNoError(t, json.Unmarshal(row.ResponseHeader, &fields))
		header, err := json.Marshal(fields)
		requireNoError(t, err)
		if *row.ResponseStatus != 200 || string(header) != goldenHeader || string(row.ResponseRaw) != goldenBody {
			t.Errorf("got status %d, header %s and body %q", *row.ResponseStatus, header, row.ResponseRaw)
		}
		sum, found := strings.CutPrefix(string(row.PayloadDigest), "protobuf-v1:")
		if !found || hex.EncodeToString([]byte(sum)) != goldenSum {
			t.Errorf("got the digest %q", row.PayloadDigest)
		}

		requireProcessed(t, c.call(t.Context(), createMethod, strings.Repeat("c", 490), tea(), "k"))
		gormtest.RequireKey(t, s.db, "grpc", createMethod+` "`+strings.Repeat("c", 490)+`" k`)
		requireProcessed(t, c.call(t.Context(), createMethod, strings.Repeat("c", 491), tea(), "k"))
		gormtest.RequireKey(t, s.db, "grpc", "a1d1405c7a7a5ca3eea3b39156038f6f60093de1759909de01af5bec3122d4c4 k")
	})
}

// storeGolden writes the golden row without the interceptor, with a different header or body.
func (s *shop) storeGolden(header, body string) {
	s.t.Helper()
	var fields map[string][]string
	requireNoError(s.t, json.Unmarshal([]byte(header), &fields))
	digest := idempotency.Digest{Name: "protobuf-v1", Sum: idempotency.SHA256().Sum}
	_, err := idempotency.Do(s.db, "grpc", goldenID, []byte(goldenRequest), func(tx *gorm.DB) error {
		return idempotency.RespondRaw(tx, 200, fields, []byte(body))
	}, idempotency.WithDigest(digest))
	requireNoError(s.t, err)
}

func TestStoredFormatIsRead(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, header := range []string{goldenHeader, strings.Replace(goldenHeader, "SimpleResponse", "NameBeforeARename", 1)} {
			s := newShop(t, idempotency.Config{})
			s.storeGolden(header, goldenBody)
			r := callGolden(t, s.serve(s.create))
			requireReplayed(t, r)
			got := fmt.Sprintf("%s %q %q %q", r.message.GetUsername(), r.header["list"], r.header["raw-bin"], r.trailer["cost"])
			if want := `order 1 ["b" "a"] ["\x00\xff"] ["3"]`; got != want {
				t.Errorf("got %s, want %s", got, want)
			}
			s.requireRows(0, 1)
		}
	})
}

func TestUnreadableRowIsInternal(t *testing.T) {
	t.Parallel()
	for _, row := range []struct{ header, body string }{
		{`{"Content-Type":["application/json"]}`, "{}"},
		{goldenHeader, "\xff"},
		{strings.Replace(goldenHeader, "AP8=", "?", 1), goldenBody},
	} {
		s := newShop(t, idempotency.Config{})
		s.storeGolden(row.header, row.body)
		requireInternal(t, callGolden(t, s.serve(s.create)).err)
		s.requireLogged("the stored response cannot be decoded")
		s.requireRows(0, 1)
	}
}

// Incoming metadata has the pseudo-header :authority, which is not a valid name for a stored header.
func TestHandlerMayEchoTheIncomingMetadata(t *testing.T) {
	t.Parallel()
	s := newShop(t, idempotency.Config{})
	c := s.serve(s.createThen(func(ctx context.Context) (any, error) {
		incoming, _ := metadata.FromIncomingContext(ctx)
		_ = grpc.SetTrailer(ctx, incoming)
		return &pb.SimpleResponse{}, grpc.SetHeader(ctx, incoming)
	}))
	requireProcessed(t, c.create("k"))
	retry := c.create("k")
	requireReplayed(t, retry)
	if got := fmt.Sprint(retry.header["idempotency-key"], retry.trailer["idempotency-key"]); got != "[k] [k]" {
		t.Errorf("got %s, want the key in the header and the trailer", got)
	}
}
