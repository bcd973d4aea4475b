package idempotencygrpc_test

import (
	"testing"

	pb "google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/timestamppb"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func requireMessageIsReturned[T proto.Message](t *testing.T, db *gorm.DB, message T) {
	t.Helper()
	if _, err := proto.Marshal(message); err != nil { // This fills the message's caches.
		t.Fatal(err)
	}
	got, _, err := idempotency.DoValue(db, "s", string(proto.MessageName(message)), nil, func(*gorm.DB) (T, error) { return message, nil })
	if err != nil || !proto.Equal(got, message) {
		t.Errorf("got %v, %v; want %v", got, err, message)
	}
}

func TestDoValueReturnsProtobufMessages(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := newShop(t, idempotency.Config{}).db
		requireMessageIsReturned(t, db, &pb.SimpleResponse{Username: "ann", Payload: &pb.Payload{Body: []byte("tea")}})
		requireMessageIsReturned(t, db, timestamppb.Now())
		requireMessageIsReturned(t, db, &emptypb.Empty{})
		requireMessageIsReturned(t, db, &structpb.Struct{Fields: map[string]*structpb.Value{"total": structpb.NewNumberValue(7)}})
	})
}
