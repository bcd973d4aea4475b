package gormtest

import (
	"bytes"
	"encoding/binary"
	"io"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"
)

// crashingFrontend returns a constructor for pgx frontends that fail at the recorder's planned crash.
func crashingFrontend(r *Recorder) pgconn.BuildFrontendFunc {
	return func(reader io.Reader, writer io.Writer) *pgproto3.Frontend {
		stream := &pgStream{reader: reader, writer: writer, recorder: r}
		return pgproto3.NewFrontend(stream, stream)
	}
}

// pgStream is the unencrypted byte stream between pgx and the server.
type pgStream struct {
	reader   io.Reader
	writer   io.Writer
	recorder *Recorder

	// replyErr, unless it is nil, makes the next read discard the server's reply and fail.
	replyErr error
}

// Write implements io.Writer.
func (s *pgStream) Write(messages []byte) (int, error) {
	if s.isDeliveryStep(messages) {
		switch timing, err := s.recorder.countRequest(errBroken); timing {
		case crashBefore:
			return 0, err
		case crashAfter:
			s.replyErr = err
		}
	}
	return s.writer.Write(messages)
}

// Read implements io.Reader.
func (s *pgStream) Read(p []byte) (int, error) {
	if s.replyErr == nil {
		return s.reader.Read(p)
	}
	// The server has executed the request once it sends ReadyForQuery: a header, followed by one status byte.
	const readyForQueryHeader = "Z\x00\x00\x00\x05"
	const readyForQueryLen = len(readyForQueryHeader) + 1
	var tail []byte
	for !bytes.HasPrefix(tail, []byte(readyForQueryHeader)) {
		n, err := s.reader.Read(p)
		if err != nil {
			return 0, err
		}
		tail = append(tail, p[:n]...)
		tail = tail[max(0, len(tail)-readyForQueryLen):]
	}
	return 0, s.replyErr
}

// isDeliveryStep reports whether messages execute a statement of the delivery. Preparing a statement does not count.
func (s *pgStream) isDeliveryStep(messages []byte) bool {
	const headerLen = 5 // The header has the type in one byte, and the length of the rest in four.
	for len(messages) > headerLen {
		switch messages[0] {
		case 0: // The first message of a connection has no type.
			return false
		case 'E': // Execute
			return true
		case 'Q': // Query
			return !s.isBackgroundQuery(messages[headerLen:])
		}
		messageLen := 1 + int(binary.BigEndian.Uint32(messages[1:]))
		messages = messages[min(len(messages), messageLen):]
	}
	return false
}

// isBackgroundQuery reports whether a query is pgx's ping of an idle connection, labels a new one, or records an earlier
// failure. These depend on timing, so they must not use up a planned crash.
func (s *pgStream) isBackgroundQuery(text []byte) bool {
	isPing := string(text) == "-- ping\x00"
	recordsFailure := bytes.Contains(text, []byte(s.recorder.failuresTable))
	labelsConnection := bytes.Contains(text, []byte(s.recorder.id))
	return isPing || labelsConnection || recordsFailure
}
