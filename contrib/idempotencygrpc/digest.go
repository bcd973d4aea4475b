package idempotencygrpc

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"fmt"
	"slices"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/gorm-idempotency/idempotency"
)

// Deterministic marshalling is repeatable only within one binary: for example, it writes unknown fields last, so the
// order depends on the schema's version. A digest outlives the binary, so this file sorts the marshalled fields itself.

// withRequestDigest selects the digest of canonicalRequest's result. Any change to that result needs a new name.
var withRequestDigest = idempotency.WithDigest(idempotency.Digest{Name: "protobuf-v1", Sum: sha256.Sum256})

const (
	// maxDepth limits the work that a deeply nested request causes. Deeper messages remain as they were marshalled.
	maxDepth = 100

	anyName protoreflect.FullName = "google.protobuf.Any"

	anyTypeURLField protowire.Number = 1
	anyValueField   protowire.Number = 2
	mapKeyField     protowire.Number = 1
)

var deterministic = proto.MarshalOptions{Deterministic: true, AllowPartial: true}

// canonicalRequest returns the wire encoding of a request, with fields sorted by number and map entries by key.
func canonicalRequest(request any) ([]byte, error) {
	message, ok := asMessage(request)
	if !ok {
		return nil, fmt.Errorf("idempotencygrpc: the request type %T is not a protobuf message: exempt the method", request)
	}
	encoded, err := deterministic.Marshal(message)
	if err != nil {
		return nil, fmt.Errorf("idempotencygrpc: marshal the request: %w", err)
	}
	return canonicalMessage(encoded, message.ProtoReflect().Descriptor(), 0), nil
}

// canonicalMessage sorts the fields of a marshalled message, and of the messages in it.
func canonicalMessage(encoded []byte, descriptor protoreflect.MessageDescriptor, depth int) []byte {
	if depth >= maxDepth {
		return encoded
	}
	records, ok := parseRecords(encoded)
	if !ok {
		return encoded
	}
	for i := range records {
		r := &records[i]
		if r.wireType != protowire.BytesType {
			continue
		}
		field := descriptor.Fields().ByNumber(r.number)
		switch {
		case descriptor.FullName() == anyName && r.number == anyValueField:
			r.value = canonicalAnyValue(r.value, string(valueOf(records, anyTypeURLField)), depth+1)
		case field != nil && field.Kind() == protoreflect.MessageKind:
			r.value = canonicalMessage(r.value, field.Message(), depth+1)
		}
		if field != nil && field.IsMap() {
			entry, _ := parseRecords(r.value)
			r.mapKey = valueOf(entry, mapKeyField)
		}
	}
	// The sort is stable, because the order of a repeated field is significant.
	slices.SortStableFunc(records, func(a, b record) int {
		return cmp.Or(cmp.Compare(a.number, b.number), bytes.Compare(a.mapKey, b.mapKey))
	})
	canonical := make([]byte, 0, len(encoded))
	for _, r := range records {
		canonical = r.appendTo(canonical)
	}
	return canonical
}

// canonicalAnyValue returns the canonical content of an Any. Content of an unknown type, or that is malformed, is
// returned as the client marshalled it.
func canonicalAnyValue(value []byte, typeURL string, depth int) []byte {
	messageType, err := protoregistry.GlobalTypes.FindMessageByURL(typeURL)
	if err != nil {
		return value
	}
	message := messageType.New().Interface()
	if err := (proto.UnmarshalOptions{AllowPartial: true}).Unmarshal(value, message); err != nil {
		return value
	}
	encoded, err := deterministic.Marshal(message)
	if err != nil {
		return value
	}
	return canonicalMessage(encoded, messageType.Descriptor(), depth)
}

// record is one occurrence of a field in the wire format.
type record struct {
	number   protowire.Number
	wireType protowire.Type

	// value is what follows the tag, without a length prefix.
	value []byte

	// mapKey is the value of the key, if the record is a map entry.
	mapKey []byte
}

// parseRecords splits a marshalled message. It returns false if the message is malformed.
func parseRecords(encoded []byte) ([]record, bool) {
	var records []record
	for len(encoded) > 0 {
		number, wireType, tagSize := protowire.ConsumeTag(encoded)
		if tagSize < 0 {
			return nil, false
		}
		encoded = encoded[tagSize:]
		size := protowire.ConsumeFieldValue(number, wireType, encoded)
		if size < 0 {
			return nil, false
		}
		value := encoded[:size]
		if wireType == protowire.BytesType {
			value, _ = protowire.ConsumeBytes(value)
		}
		records = append(records, record{number: number, wireType: wireType, value: value})
		encoded = encoded[size:]
	}
	return records, true
}

func (r record) appendTo(encoded []byte) []byte {
	encoded = protowire.AppendTag(encoded, r.number, r.wireType)
	if r.wireType == protowire.BytesType {
		return protowire.AppendBytes(encoded, r.value)
	}
	return append(encoded, r.value...)
}

// valueOf returns the value of the first record of a field, or nil.
func valueOf(records []record, number protowire.Number) []byte {
	for _, r := range records {
		if r.number == number {
			return r.value
		}
	}
	return nil
}
