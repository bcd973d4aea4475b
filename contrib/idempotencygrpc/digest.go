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

	// Decoding an Any copies its content, including every Any inside it. A request may have anyBudgetFactor times its size
	// decoded, plus anyBudgetBytes. Further content remains as it was marshalled.
	anyBudgetFactor = 8
	anyBudgetBytes  = 1 << 20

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
	s := sorter{anyBudget: anyBudgetFactor*len(encoded) + anyBudgetBytes}
	sorted := s.sortMessage(encoded, message.ProtoReflect().Descriptor(), 0)
	return sorted.appendTo(make([]byte, 0, sorted.size)), nil
}

// sorter sorts the fields of one request.
type sorter struct {
	// anyBudget is how many more bytes of Any content it may decode.
	anyBudget int
}

// sortMessage sorts the fields of a marshalled message, and of the messages in it. The result refers to encoded.
func (s *sorter) sortMessage(encoded []byte, descriptor protoreflect.MessageDescriptor, depth int) content {
	if depth >= maxDepth {
		return verbatim(encoded)
	}
	records, ok := parseRecords(encoded)
	if !ok {
		return verbatim(encoded)
	}
	size := 0
	for i := range records {
		r := &records[i]
		if r.wireType == protowire.BytesType {
			field := descriptor.Fields().ByNumber(r.number)
			if field != nil && field.IsMap() {
				entry, _ := parseRecords(r.value.raw)
				r.mapKey = valueOf(entry, mapKeyField)
			}
			switch {
			case descriptor.FullName() == anyName && r.number == anyValueField:
				r.value = s.sortAnyValue(r.value.raw, string(valueOf(records, anyTypeURLField)), depth+1)
			case field != nil && field.Kind() == protoreflect.MessageKind:
				r.value = s.sortMessage(r.value.raw, field.Message(), depth+1)
			}
		}
		size += r.size()
	}
	// The sort is stable, because the order of a repeated field is significant.
	slices.SortStableFunc(records, func(a, b record) int {
		return cmp.Or(cmp.Compare(a.number, b.number), bytes.Compare(a.mapKey, b.mapKey))
	})
	return content{records: records, size: size}
}

// sortAnyValue sorts the content of an Any. Content of an unknown type, or that is malformed or exceeds the budget, is
// returned as the client marshalled it.
func (s *sorter) sortAnyValue(value []byte, typeURL string, depth int) content {
	messageType, err := protoregistry.GlobalTypes.FindMessageByURL(typeURL)
	if err != nil || len(value) > s.anyBudget {
		return verbatim(value)
	}
	s.anyBudget -= len(value)
	message := messageType.New().Interface()
	if err := (proto.UnmarshalOptions{AllowPartial: true}).Unmarshal(value, message); err != nil {
		return verbatim(value)
	}
	encoded, err := deterministic.Marshal(message)
	if err != nil {
		return verbatim(value)
	}
	return s.sortMessage(encoded, messageType.Descriptor(), depth)
}

// content is either raw bytes or the records of a message. It is encoded only once the whole request is sorted, because
// each level of nesting would otherwise copy everything below it.
type content struct {
	raw     []byte
	records []record

	// size is the length of the encoding.
	size int
}

func verbatim(raw []byte) content { return content{raw: raw, size: len(raw)} }

func (c content) appendTo(encoded []byte) []byte {
	encoded = append(encoded, c.raw...)
	for _, r := range c.records {
		encoded = r.appendTo(encoded)
	}
	return encoded
}

// record is one occurrence of a field in the wire format.
type record struct {
	number   protowire.Number
	wireType protowire.Type

	// value is what follows the tag, without a length prefix.
	value content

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
		records = append(records, record{number: number, wireType: wireType, value: verbatim(value)})
		encoded = encoded[size:]
	}
	return records, true
}

func (r record) size() int {
	if r.wireType == protowire.BytesType {
		return protowire.SizeTag(r.number) + protowire.SizeBytes(r.value.size)
	}
	return protowire.SizeTag(r.number) + r.value.size
}

func (r record) appendTo(encoded []byte) []byte {
	encoded = protowire.AppendTag(encoded, r.number, r.wireType)
	if r.wireType == protowire.BytesType {
		encoded = protowire.AppendVarint(encoded, uint64(r.value.size)) //nolint:gosec // A size is not negative.
	}
	return r.value.appendTo(encoded)
}

// valueOf returns the value of the first record of a field, or nil.
func valueOf(records []record, number protowire.Number) []byte {
	for _, r := range records {
		if r.number == number {
			return r.value.raw
		}
	}
	return nil
}
