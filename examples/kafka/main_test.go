package main

import (
	"context"
	"encoding/json"
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kmsg"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/examples/internal/ledger"
	"github.com/gorm-idempotency/idempotency/examples/internal/queuedemo"
	"github.com/gorm-idempotency/idempotency/examples/internal/queuetest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestMain(m *testing.M) {
	queuetest.Main(m, func(ctx context.Context, addresses string) (queuedemo.Broker, error) {
		return connect(ctx, strings.Split(addresses, ","))
	})
}

func TestEachPaymentIsRecordedOnceInOrderDespiteFaults(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		b, cluster := startBroker(t)
		gormDB := queuetest.SurviveFaults(t, b, strings.Join(b.addresses, ","))
		requirePartitionOrder(t, b, gormDB)
		if members := cluster.GroupInfo(group).Members; len(members) != 0 {
			t.Errorf("%d consumers did not leave the group at shutdown", len(members))
		}
	})
}

func TestBadRecordsAreDeadLetteredAndOthersProceed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		b, _ := startBroker(t)
		queuetest.BadInput(t, b)
	})
}

func TestLongErrorIsCutInTheDeadLetter(t *testing.T) {
	t.Parallel()
	b, _ := startBroker(t)
	queuetest.LongError(t, b)
}

func TestReadmeShowsTheOutput(t *testing.T) {
	t.Parallel()
	var out strings.Builder
	queuetest.Must(t, run(queuetest.Context(t), "", queuetest.Open(t), &out))
	queuetest.RequireReadmeShows(t, out.String())
}

func TestBrokersFlagSelectsTheCluster(t *testing.T) {
	t.Parallel()
	b, _ := startBroker(t)
	var out strings.Builder
	queuetest.Must(t, run(queuetest.Context(t), strings.Join(b.addresses, ","), queuetest.Open(t), &out))
	if letters := queuetest.DeadLetters(t, b); len(letters) != len(queuedemo.BadMessages()) {
		t.Errorf("the cluster has %d dead letters after this run:\n%s", len(letters), &out)
	}
}

func TestPartitionWaitsUntilItsDeadLetterIsStored(t *testing.T) {
	t.Parallel()
	ctx := queuetest.Context(t)
	b, cluster := startBroker(t)
	gormDB := queuetest.Open(t)
	fault := cluster.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Produce}, Topic: deadLettersTopic, Err: kerr.InvalidRecord, Count: -1})
	tombstone := queuedemo.Message{ID: "tombstone", Account: "account-0"}
	later := queuedemo.Payment(1)
	later.Account = tombstone.Account
	queuetest.Must(t, b.Publish(ctx, []queuedemo.Message{queuedemo.Payment(0), tombstone, later}))

	queuetest.Start(t, b, gormDB)
	queuetest.Must(t, fault.Wait(ctx, 2))
	if recorded := queuetest.Recorded(t, gormDB); !slices.Equal(recorded, []int{0}) {
		t.Errorf("recorded %v, want only the payment before the tombstone", recorded)
	}
	if backlog := queuetest.Backlog(t, b); backlog != 2 {
		t.Errorf("%d records are uncommitted, want the tombstone and the payment after it", backlog)
	}

	queuetest.Must(t, b.Publish(ctx, queuedemo.Payments(2, 40)))
	queuetest.Await(t, "another partition proceeds", func() bool { return len(queuetest.Recorded(t, gormDB)) > 1 })

	fault.Remove()
	queuetest.Must(t, queuedemo.Drain(ctx, b))
	queuetest.RequireRecordedOnce(t, gormDB, 40)
	if letters := queuetest.DeadLetters(t, b); len(letters) != 1 {
		t.Errorf("got the dead letters %q, want the tombstone", letters)
	}
}

func TestCrashAfterDeadLetterLeavesCopiesWithOneOrigin(t *testing.T) {
	t.Parallel()
	ctx := queuetest.Context(t)
	b, cluster := startBroker(t)
	gormDB := queuetest.Open(t)
	fault := cluster.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.OffsetCommit}, Err: kerr.InvalidCommitOffsetSize, Count: -1})
	queuetest.Must(t, b.Publish(ctx, []queuedemo.Message{queuedemo.Payment(0), {ID: "tombstone", Account: "account-0"}}))

	stop := queuetest.Start(t, b, gormDB)
	queuetest.Must(t, fault.Wait(ctx, 1))
	stop()
	fault.Remove()
	queuetest.Start(t, b, gormDB)
	queuetest.Must(t, queuedemo.Drain(ctx, b))

	queuetest.RequireRecordedOnce(t, gormDB, 1)
	if letters := queuetest.DeadLetters(t, b); len(letters) != 2 || letters[0].Origin != letters[1].Origin {
		t.Errorf("got the dead letters %q, want two with the same origin", letters)
	}
}

func startBroker(t *testing.T) (*broker, *kfake.Cluster) {
	t.Helper()
	cluster, err := kfake.NewCluster()
	queuetest.Must(t, err)
	t.Cleanup(cluster.Close)
	b, err := connect(queuetest.Context(t), cluster.ListenAddrs())
	queuetest.Must(t, err)
	t.Cleanup(b.client.Close)
	return b, cluster
}

// requirePartitionOrder checks that payments were recorded in the order in which they first occur in their partition.
func requirePartitionOrder(t *testing.T, b *broker, gormDB *gorm.DB) {
	t.Helper()
	records, err := b.readAll(queuetest.Context(t), paymentsTopic)
	queuetest.Must(t, err)
	partitionOf := make(map[int]int32)
	published := make(map[int32][]int)
	for _, record := range records {
		var payment ledger.Payment
		queuetest.Must(t, json.Unmarshal(record.Value, &payment))
		_, duplicate := partitionOf[payment.Number]
		if !duplicate && header(record, idHeader) != queuedemo.Poison().ID {
			partitionOf[payment.Number] = record.Partition
			published[record.Partition] = append(published[record.Partition], payment.Number)
		}
	}
	for partition := range int32(partitionCount) {
		if count := len(published[partition]); count < 2000 {
			t.Fatalf("partition %d has %d payments, too few to outlast the faults", partition, count)
		}
	}
	for _, number := range queuetest.Recorded(t, gormDB) {
		partition := partitionOf[number]
		if next := published[partition][0]; number != next {
			t.Fatalf("payment %d overtook payment %d in partition %d", number, next, partition)
		}
		published[partition] = published[partition][1:]
	}
}
