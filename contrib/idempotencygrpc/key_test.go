package idempotencygrpc_test

import (
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	pb "google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/grpc/metadata"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/contrib/idempotencygrpc"
)

// send orders tea for the customer c1, with the given metadata.
func (s *shop) send(c client, pairs ...string) reply {
	ctx := metadata.AppendToOutgoingContext(s.t.Context(), append(pairs, "customer-bin", "c1")...)
	r := reply{message: &pb.SimpleResponse{}}
	r.err = c.conn.Invoke(ctx, createMethod, tea(), r.message, grpc.Header(&r.header))
	return r
}

func TestKeyMetadataRenamesTheKey(t *testing.T) {
	t.Parallel()
	s := newShop(t, idempotency.Config{})
	requireProcessed(t, s.serve(s.create).create("k"))

	c := s.serve(s.create, s.interceptor(idempotencygrpc.KeyMetadata("X-Request-Key")))
	requireReplayed(t, s.send(c, "x-request-key", "k"))
	requireStatus(t, c.create("k").err, codes.InvalidArgument,
		"the x-request-key metadata is missing: send a unique value, such as a UUID, and reuse it for retries")
	s.requireRows(1, 1)

	for _, name := range []string{"", "a key", "key:", "grpc-timeout", "schlüssel"} {
		got := fmt.Sprint(recovered(func() { s.interceptor(idempotencygrpc.KeyMetadata(name)) }))
		if !strings.Contains(got, "KeyMetadata: invalid name") {
			t.Errorf("%q: got %s, want a panic", name, got)
		}
	}
}

func TestOptionalWarnsOnceOfAMissedKey(t *testing.T) {
	t.Parallel()
	const gateway = "grpcgateway-user-agent"
	for name, test := range map[string]struct {
		keyName string
		calls   [][]string
		want    string
	}{
		"no key":        {keyName: "idempotency-key", calls: [][]string{{}, {"x-request-id", "secret"}}, want: ""},
		"both names":    {keyName: "idempotency-key", calls: [][]string{{"idempotency-key", "k", "x-idempotency-key", "secret"}}, want: ""},
		"x- prefix":     {keyName: "idempotency-key", calls: [][]string{{"x-idempotency-key", "secret"}}, want: "x-idempotency-key but not idempotency-key"},
		"default name":  {keyName: "x-idempotency-key", calls: [][]string{{"idempotency-key", "secret"}}, want: "idempotency-key but not x-idempotency-key"},
		"gateway name":  {keyName: "key", calls: [][]string{{gateway, "curl", "grpcgateway-key", "secret"}}, want: "grpcgateway-key but not key"},
		"gateway's own": {keyName: "idempotency-key", calls: [][]string{{"grpc-metadata-idempotency-key", "secret"}}, want: "grpc-metadata-idempotency-key but"},
		"gateway drops": {keyName: "idempotency-key", calls: [][]string{{gateway, "curl"}}, want: "WithIncomingHeaderMatcher"},
		"gateway works": {keyName: "idempotency-key", calls: [][]string{{gateway, "curl", "idempotency-key", "k"}, {gateway, "curl"}}, want: ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newShop(t, idempotency.Config{})
			c := s.serve(s.create, s.interceptor(idempotencygrpc.Optional(), idempotencygrpc.KeyMetadata(test.keyName)))
			for range 2 {
				for _, pairs := range test.calls {
					requireNoError(t, s.send(c, pairs...).err)
				}
			}
			logged := s.log.String()
			wantWarnings := min(len(test.want), 1)
			if strings.Count(logged, "not deduplicated") != wantWarnings || !strings.Contains(logged, test.want) || strings.Contains(logged, "secret") {
				t.Errorf("want %d warnings with %q and no key, got:\n%s", wantWarnings, test.want, logged)
			}
		})
	}
}
