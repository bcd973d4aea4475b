package idempotencygrpc_test

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"runtime"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/dynamicpb"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/structpb"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/contrib/idempotencygrpc"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// schema returns a message type with the given fields.
func schema(fields string) protoreflect.MessageDescriptor {
	return parseFile(`name: "request.proto" syntax: "proto3"
		dependency: ["google/protobuf/any.proto", "google/protobuf/struct.proto"]
		message_type { name: "Request" ` + fields + ` }`).Messages().Get(0)
}

// These are versions of one schema. Go marshals a member of a oneof after the other fields, and unknown fields last.
var (
	oldSchema = schema(`field { name: "note" number: 3 type: TYPE_STRING }`)
	newSchema = schema(`
		oneof_decl { name: "choice" }
		field { name: "count" number: 1 type: TYPE_INT32 oneof_index: 0 }
		field { name: "tags" number: 2 type: TYPE_STRING label: LABEL_REPEATED }
		field { name: "note" number: 3 type: TYPE_STRING }
		field { name: "labels" number: 4 type: TYPE_MESSAGE type_name: ".google.protobuf.Struct" }
		field { name: "extra" number: 5 type: TYPE_MESSAGE type_name: ".google.protobuf.Any" }
		field { name: "child" number: 6 type: TYPE_MESSAGE type_name: ".Request" }`)
)

// These are fields in the wire format.
const (
	count = "\x08\x07"
	tagA  = "\x12\x01a"
	tagB  = "\x12\x01b"
	note  = "\x1a\x01n"

	entryAA = "\x0a\x08\x0a\x02aa\x12\x02\x20\x01" // The entry "aa": true of a Struct.
	entryB  = "\x0a\x07\x0a\x01b\x12\x02\x20\x00"  // The entry "b": false.
)

// nested returns a length-delimited field of less than 128 bytes.
func nested(number byte, content string) string {
	return string([]byte{number<<3 | 2, byte(len(content))}) + content
}

func extra(typeName, content string) string {
	return nested(5, nested(1, "example/"+typeName)+nested(2, content))
}

func parse(t *testing.T, descriptor protoreflect.MessageDescriptor, encoded string) proto.Message {
	t.Helper()
	message := dynamicpb.NewMessage(descriptor)
	requireNoError(t, proto.Unmarshal([]byte(encoded), message))
	return message
}

func TestWhichRequestsAreEqual(t *testing.T) {
	t.Parallel()
	const structName = "google.protobuf.Struct"
	older := func(encoded string) any { return parse(t, oldSchema, encoded) }
	newer := func(encoded string) any { return parse(t, newSchema, encoded) }
	s := newShop(t, idempotency.Config{})
	for name, test := range map[string]struct {
		first, retry any
		equal        bool
	}{
		"empty":                    {newer(""), older(""), true},
		"fields become known":      {older(note + tagB + tagA + count), newer(note + tagB + tagA + count), true},
		"unknown fields reordered": {older(count + tagA), older(tagA + count), true},
		"nested unknown fields":    {newer(nested(6, "\x38\x01\x40\x01")), newer(nested(6, "\x40\x01\x38\x01")), true},
		"sorted map becomes known": {older(nested(4, entryAA+entryB)), newer(nested(4, entryAA+entryB)), true},
		"map in a known Any":       {newer(extra(structName, entryAA+entryB)), newer(extra(structName, entryB+entryAA)), true},
		"malformed Any":            {newer(extra(structName, "\xff")), newer(extra(structName, "\xff")), true},
		"legacy":                   {&legacyNote{Text: "a"}, &legacyNote{Text: "a"}, true},

		"list reordered":          {newer(tagA + tagB), newer(tagB + tagA), false},
		"unknown list reordered":  {older(tagA + tagB), older(tagB + tagA), false},
		"unknown field added":     {older(note), older(note + count), false},
		"zero in a oneof":         {newer(""), newer("\x08\x00"), false},
		"field moved to a child":  {newer(nested(6, "") + note), newer(nested(6, note)), false},
		"different Any content":   {newer(extra(structName, entryAA)), newer(extra(structName, entryB)), false},
		"different malformed Any": {newer(extra(structName, "\xff")), newer(extra(structName, "\xfe")), false},
		"different legacy":        {&legacyNote{Text: "a"}, &legacyNote{Text: "b"}, false},

		// These are documented limitations.
		"map in an unknown Any": {newer(extra("Unknown", entryAA+entryB)), newer(extra("Unknown", entryB+entryAA)), false},
		"unknown map reordered": {older(nested(4, entryAA+entryB)), older(nested(4, entryB+entryAA)), false},
	} {
		_, err := intercept(s.interceptor(), name, test.first, s.create)
		requireNoError(t, err)
		_, err = intercept(s.interceptor(), name, test.retry, s.create)
		want := codes.FailedPrecondition
		if test.equal {
			want = codes.OK
		}
		if status.Code(err) != want {
			t.Errorf("%s: got %v, want %v", name, err, want)
		}
	}
}

// Never change the expected bytes: deployed databases hold digests of this encoding.
func TestDigestIsTheSumOfTheSortedRequest(t *testing.T) {
	t.Parallel()
	const unknown = "\x3d\x01\x02\x03\x04"
	sent := unknown + nested(6, note+count) + extra("google.protobuf.Struct", entryB+entryAA) + nested(4, entryB+entryAA) + tagB + note + tagA + count
	sorted := count + tagB + tagA + note + nested(4, entryAA+entryB) + extra("google.protobuf.Struct", entryAA+entryB) + nested(6, count+note) + unknown

	s := newShop(t, idempotency.Config{Digest: idempotency.JSONDigest()})
	_, err := intercept(s.interceptor(), "k", parse(t, newSchema, sent), s.create)
	requireNoError(t, err)
	got := gormtest.RequireKey(t, s.db, "grpc", createMethod+` "c1" k`).PayloadDigest
	if want := fmt.Sprintf("protobuf-v1:%s", sha256.Sum256([]byte(sorted))); string(got) != want {
		t.Errorf("got the digest %q, want %q", got, want)
	}
}

func TestRetriesWithMapsMatch(t *testing.T) {
	t.Parallel()
	labels := &structpb.Struct{Fields: map[string]*structpb.Value{}}
	for i := range 30 {
		labels.Fields[fmt.Sprint(i)] = structpb.NewNumberValue(float64(i))
	}
	testdb.Each(t, func(t *testing.T) {
		s := newShop(t, idempotency.Config{})
		for range 10 {
			packed, err := anypb.New(labels) // The order of the entries is random.
			requireNoError(t, err)
			for key, request := range map[string]any{"map": labels, "any": packed} {
				_, err := intercept(s.interceptor(), key, request, s.create)
				requireNoError(t, err)
			}
		}
		s.requireRows(2, 2)
	})
}

func TestDeeplyNestedRequestsAreStillCompared(t *testing.T) {
	t.Parallel()
	wrap := func(text string) proto.Message {
		var message proto.Message = structpb.NewStringValue(text)
		for range 300 {
			packed, err := anypb.New(message)
			requireNoError(t, err)
			message = packed
		}
		return message
	}
	s := newShop(t, idempotency.Config{})
	for i, want := range []codes.Code{codes.OK, codes.OK, codes.FailedPrecondition} {
		_, err := intercept(s.interceptor(), "k", wrap(fmt.Sprint(i/2)), s.create)
		if status.Code(err) != want {
			t.Errorf("call %d: got %v, want %v", i, err, want)
		}
	}
	s.requireRows(1, 1)
}

func TestRequestThatIsNotProtobufIsInternal(t *testing.T) {
	t.Parallel()
	s := newShop(t, idempotency.Config{})
	_, err := intercept(s.interceptor(), "k", &order{}, s.create)
	requireInternal(t, err)
	s.requireLogged("is not a protobuf message: exempt the method")
	s.requireRows(0, 0)
}

// The test is not parallel, because it measures the allocations of the whole process.
func TestDigestMemoryIsProportionalToTheRequest(t *testing.T) { //nolint:paralleltest // See above.
	const size = 1 << 20
	var inAny proto.Message = structpb.NewStringValue(strings.Repeat("x", size))
	inList := structpb.NewStringValue(strings.Repeat("x", size))
	for range 150 {
		packed, err := anypb.New(inAny)
		requireNoError(t, err)
		inAny = packed
		inList = structpb.NewListValue(&structpb.ListValue{Values: []*structpb.Value{inList}})
	}
	for name, request := range map[string]proto.Message{"Any": inAny, "list": inList} {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		canonical, err := idempotencygrpc.CanonicalRequest(request)
		runtime.ReadMemStats(&after)
		requireNoError(t, err)
		if allocated := after.TotalAlloc - before.TotalAlloc; allocated > 25*size {
			t.Errorf("%s: allocated %d bytes for a request of %d", name, allocated, size)
		}
		marshalled, err := proto.Marshal(request)
		requireNoError(t, err)
		if !bytes.Equal(canonical, marshalled) {
			t.Errorf("%s: a request that was already sorted has changed", name)
		}
	}
}
