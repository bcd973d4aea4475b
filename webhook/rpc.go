package webhook

import (
	"bytes"
	"cmp"
	"compress/gzip"
	"encoding/base64"
	"encoding/binary"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/verdict"
)

// gRPC, gRPC-Web and Connect streams respond 200 to a failed call. The outcome is in a trailer or in the last frame.

const (
	grpcType          = "application/grpc"
	grpcWebType       = "application/grpc-web"
	grpcWebTextType   = "application/grpc-web-text"
	connectStreamType = "application/connect"

	// A frame starts with one byte of flags and a 32-bit length.
	frameHeaderSize = 5
	compressedFlag  = 0x01
	connectEndFlag  = 0x02
	grpcWebEndFlag  = 0x80
)

var errRPCStatus = errors.New("webhook: the RPC response has no readable status, so the call was rolled back: " +
	"end the response with a status, and use gzip or no compression")

// rpcType returns the content type without its codec, or "" if it is not one of the types above.
func rpcType(header http.Header) string {
	kind, _, _ := strings.Cut(header.Get("Content-Type"), ";")
	kind, _, _ = strings.Cut(kind, "+")
	kind = strings.ToLower(strings.TrimSpace(kind))
	switch kind {
	case grpcType, grpcWebType, grpcWebTextType, connectStreamType:
		return kind
	}
	return ""
}

// limitRPCCompression removes the algorithms that rpcOutcomeOf cannot decode from those that a request accepts.
func limitRPCCompression(request http.Header) {
	kind := rpcType(request)
	if kind == "" || kind == grpcType { // Plain gRPC uses HTTP trailers, which are not compressed.
		return
	}
	for _, name := range []string{"Grpc-Accept-Encoding", "Connect-Accept-Encoding"} {
		list := strings.Join(request.Values(name), ",")
		accepted := strings.Fields(strings.ReplaceAll(list, ",", " "))
		request.Del(name)
		if slices.Contains(accepted, "gzip") {
			request.Set(name, "gzip")
		}
	}
}

// grpcTimeoutUnits are the suffixes of the Grpc-Timeout header.
var grpcTimeoutUnits = map[string]time.Duration{
	"H": time.Hour, "M": time.Minute, "S": time.Second, "m": time.Millisecond, "u": time.Microsecond, "n": time.Nanosecond,
}

// extendRPCTimeout adds the grace period to the timeout that an RPC client has sent. The handler's RPC library turns it
// into a deadline, which would cancel the handler as soon as the client gives up.
func extendRPCTimeout(request http.Header) {
	if extended, ok := extendTimeout(request.Get("Connect-Timeout-Ms"), time.Millisecond); ok {
		request.Set("Connect-Timeout-Ms", extended)
	}
	for suffix, unit := range grpcTimeoutUnits {
		digits, hasUnit := strings.CutSuffix(request.Get("Grpc-Timeout"), suffix)
		if !hasUnit {
			continue
		}
		if extended, ok := extendTimeout(digits, unit); ok {
			request.Set("Grpc-Timeout", extended+"m")
		}
		return
	}
}

// maxExtendedTimeout keeps an extended timeout within the eight digits that gRPC allows.
const maxExtendedTimeout = 24 * time.Hour

// extendTimeout returns a number of units plus the grace period, in milliseconds. ok is false if digits is not a number,
// or exceeds maxExtendedTimeout.
func extendTimeout(digits string, unit time.Duration) (milliseconds string, ok bool) {
	count, err := strconv.ParseInt(digits, 10, 64)
	if err != nil || count < 0 || count > int64(maxExtendedTimeout/unit) {
		return "", false
	}
	extended := time.Duration(count)*unit + gracePeriod
	return strconv.FormatInt(extended.Milliseconds(), 10), true
}

// rpcOutcome is what a response means to an RPC client.
type rpcOutcome int

const (
	rpcNotFailed rpcOutcome = iota // The call has succeeded, or the request is no RPC.
	rpcDenied                      // The code is a client error.
	rpcFailed                      // The call has failed in any other way.
)

// rpcOutcomeOf returns errRPCStatus if the outcome is unknown.
func rpcOutcomeOf(request http.Header, response *recorder) (rpcOutcome, error) {
	kind := cmp.Or(rpcType(response.sent), rpcType(request))
	if kind == "" {
		return rpcNotFailed, nil
	}
	if response.status != http.StatusOK {
		return rpcFailed, nil
	}
	if kind == connectStreamType {
		return connectStreamOutcome(response)
	}
	switch code := grpcStatus(response, kind); {
	case code == "":
		return rpcFailed, errRPCStatus
	case code == "0":
		return rpcNotFailed, nil
	case verdict.IsRPCClientError(code):
		return rpcDenied, nil
	}
	return rpcFailed, nil
}

// connectStreamOutcome reads the error in the last frame of a Connect stream.
func connectStreamOutcome(response *recorder) (rpcOutcome, error) {
	var end struct {
		Error any `json:"error"`
	}
	if err := json.Unmarshal(endFrame(response, connectStreamType, connectEndFlag), &end); err != nil {
		return rpcFailed, errRPCStatus
	}
	if end.Error == nil {
		return rpcNotFailed, nil
	}
	fields, _ := end.Error.(map[string]any)
	if code, _ := fields["code"].(string); verdict.IsRPCClientError(code) {
		return rpcDenied, nil
	}
	return rpcFailed, nil
}

// grpcStatus returns the status code of a gRPC or gRPC-Web response, or "".
func grpcStatus(response *recorder, kind string) string {
	if kind != grpcType {
		for line := range strings.Lines(string(endFrame(response, kind, grpcWebEndFlag))) {
			name, value, _ := strings.Cut(line, ":")
			if strings.EqualFold(name, "grpc-status") {
				return strings.TrimSpace(value)
			}
		}
	}
	for name, values := range response.sent {
		if strings.EqualFold(name, "grpc-status") && len(values) > 0 {
			return values[0]
		}
	}
	return ""
}

// endFrame returns the content of the frame that has endFlag, or nil if it is missing or cannot be decoded.
func endFrame(response *recorder, kind string, endFlag byte) []byte {
	frames := response.body.Bytes()
	gzippedByHandler := response.sent.Get("Content-Encoding") == "gzip" && response.outer.Get("Content-Encoding") == ""
	if gzippedByHandler {
		frames = gunzip(frames)
	}
	if kind == grpcWebTextType {
		frames = decodeBase64Chunks(frames)
	}
	for len(frames) >= frameHeaderSize {
		flags := frames[0]
		size := int64(binary.BigEndian.Uint32(frames[1:]))
		frames = frames[frameHeaderSize:]
		switch {
		case size > int64(len(frames)):
			return nil
		case flags&endFlag == 0:
			frames = frames[size:]
		case flags&compressedFlag != 0:
			return gunzip(frames[:size])
		default:
			return frames[:size]
		}
	}
	return nil
}

// decodeBase64Chunks decodes concatenated base64 strings, each with its own padding. It returns nil for invalid input.
func decodeBase64Chunks(text []byte) []byte {
	var decoded []byte
	for chunk := range bytes.SplitSeq(text, []byte("=")) {
		var err error
		decoded, err = base64.RawStdEncoding.AppendDecode(decoded, chunk)
		if err != nil {
			return nil
		}
	}
	return decoded
}

// gunzip decompresses at most maxResponseBytes. It returns nil for invalid input.
func gunzip(compressed []byte) []byte {
	reader, err := gzip.NewReader(bytes.NewReader(compressed))
	if err != nil {
		return nil
	}
	content, err := io.ReadAll(io.LimitReader(reader, maxResponseBytes))
	if err != nil {
		return nil
	}
	return content
}
