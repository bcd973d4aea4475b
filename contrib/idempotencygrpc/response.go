package idempotencygrpc

import (
	"encoding/base64"
	"errors"
	"fmt"
	"reflect"
	"strings"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/protoadapt"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/gorm-idempotency/idempotency"
)

// These constants define the stored format, which README.md describes. Rows in this format must remain readable: a
// new format needs a new content type.
const (
	storedStatus      = 200
	contentTypeField  = "Content-Type"
	storedContentType = "application/x-protobuf"
	messageTypeField  = "Message-Type"
	headerPrefix      = "Header-"
	trailerPrefix     = "Trailer-"
)

const (
	// binarySuffix marks metadata whose values are arbitrary bytes.
	binarySuffix = "-bin"

	// cookieName is metadata that a gateway turns into cookies. They may be session cookies, so they are not stored.
	cookieName = "set-cookie"
)

var errUnreadable = errors.New("idempotencygrpc: the stored response cannot be decoded")

// response is what a handler produces.
type response struct {
	message any
	header  metadata.MD
	trailer metadata.MD
}

// storedResponse is a response in the form that a key's row holds.
type storedResponse struct {
	header map[string][]string
	body   []byte
}

func encodeResponse(r response) (storedResponse, error) {
	stored := storedResponse{header: map[string][]string{contentTypeField: {storedContentType}}}
	encodeMetadata(stored.header, headerPrefix, r.header)
	encodeMetadata(stored.header, trailerPrefix, r.trailer)
	if r.message == nil {
		return stored, nil // gRPC sends an empty message.
	}
	message, ok := asMessage(r.message)
	if !ok {
		return storedResponse{}, fmt.Errorf("%w: %T is not a protobuf message: exempt the method", idempotency.ErrInvalidResponse, r.message)
	}
	body, err := proto.MarshalOptions{Deterministic: true}.Marshal(message)
	if err != nil {
		return storedResponse{}, fmt.Errorf("%w: marshal %T: %w", idempotency.ErrInvalidResponse, r.message, err)
	}
	stored.header[messageTypeField] = []string{string(proto.MessageName(message))}
	stored.body = body
	return stored, nil
}

func encodeMetadata(fields map[string][]string, prefix string, md metadata.MD) {
	for name, values := range md {
		isPseudoHeader := strings.HasPrefix(name, ":") // gRPC does not send these, but incoming metadata has :authority.
		if name == cookieName || isPseudoHeader {
			continue
		}
		for _, value := range values {
			if strings.HasSuffix(name, binarySuffix) {
				value = base64.StdEncoding.EncodeToString([]byte(value))
			}
			fields[prefix+name] = append(fields[prefix+name], value)
		}
	}
}

// decodeCopy returns the message that a replay of stored yields. It fails unless that has the Go type of original.
func decodeCopy(fullMethod string, stored storedResponse, original any) (any, error) {
	decoded, err := decodeMessage(fullMethod, stored)
	if err != nil {
		return nil, fmt.Errorf("%w: a %T could not be replayed: %w", idempotency.ErrInvalidResponse, original, err)
	}
	if reflect.TypeOf(decoded) != reflect.TypeOf(original) {
		return nil, fmt.Errorf("%w: a %T would be replayed as a %T: return that type", idempotency.ErrInvalidResponse, original, decoded)
	}
	return decoded, nil
}

func decodeResponse(fullMethod string, stored storedResponse) (response, error) {
	if stored.field(contentTypeField) != storedContentType {
		return response{}, fmt.Errorf("%w: it has an unknown format: use the source %q only for this interceptor", errUnreadable, source)
	}
	message, messageErr := decodeMessage(fullMethod, stored)
	header, headerErr := decodeMetadata(stored.header, headerPrefix)
	trailer, trailerErr := decodeMetadata(stored.header, trailerPrefix)
	if err := errors.Join(messageErr, headerErr, trailerErr); err != nil {
		return response{}, fmt.Errorf("%w: %w", errUnreadable, err)
	}
	return response{message: message, header: header, trailer: trailer}, nil
}

func decodeMessage(fullMethod string, stored storedResponse) (any, error) {
	name := protoreflect.FullName(stored.field(messageTypeField))
	if name == "" {
		return nil, nil
	}
	if method := findMethod(fullMethod); method != nil {
		name = method.Output().FullName() // The type may have been renamed since the response was stored.
	}
	messageType, err := protoregistry.GlobalTypes.FindMessageByName(name)
	if err != nil {
		return nil, fmt.Errorf("register the message %s with protoregistry.GlobalTypes: %w", name, err)
	}
	message := messageType.New().Interface()
	if err := proto.Unmarshal(stored.body, message); err != nil {
		return nil, fmt.Errorf("unmarshal %s: %w", name, err)
	}
	if legacy := protoadapt.MessageV1Of(message); isLegacy(legacy) {
		return legacy, nil
	}
	return message, nil
}

// isLegacy reports whether a message was generated for github.com/golang/protobuf before version 1.4. The registry
// returns such a message in a wrapper, which outer interceptors would not recognize.
func isLegacy(message protoadapt.MessageV1) bool {
	_, isCurrent := message.(proto.Message)
	return !isCurrent
}

func decodeMetadata(fields map[string][]string, prefix string) (metadata.MD, error) {
	md := metadata.MD{}
	for field, values := range fields {
		name, found := strings.CutPrefix(field, prefix)
		if !found {
			continue
		}
		for _, value := range values {
			if strings.HasSuffix(name, binarySuffix) {
				decoded, err := base64.StdEncoding.DecodeString(value)
				if err != nil {
					return nil, fmt.Errorf("decode %s: %w", field, err)
				}
				value = string(decoded)
			}
			md.Append(name, value)
		}
	}
	return md, nil
}

// field returns the first value of a stored header field, or "".
func (s storedResponse) field(name string) string {
	if len(s.header[name]) == 0 {
		return ""
	}
	return s.header[name][0]
}

// asMessage accepts the values that gRPC's protobuf codec accepts.
func asMessage(value any) (proto.Message, bool) {
	switch value := value.(type) {
	case proto.Message:
		return value, true
	case protoadapt.MessageV1:
		return protoadapt.MessageV2Of(value), true
	}
	return nil, false
}
