package mysql

import (
	"database/sql"
	"encoding/json"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

const (
	// largeResponse is the size from which a response is worth a round trip for the server's limit. The limit's
	// default is 16 MiB on MariaDB, and 64 MiB on MySQL.
	largeResponse = 256 << 10

	// packetOverhead covers the protocol and the text of the statement that stores a response.
	packetOverhead = 512

	erPacketTooLarge errorNumber = 1153
)

// checkResponseSize returns an error if storing a response of the given size would exceed max_allowed_packet.
//
// The server closes the connection after an oversized packet, often before its error has arrived. That looks like a
// transient failure, and rolls back a caller's transaction. So a large response is checked before it is sent.
func (t *tx) checkResponseSize(key store.Key, size int) error {
	if size < largeResponse {
		return nil
	}
	var limit int
	scan := func(rows *sql.Rows) error { return rows.Scan(&limit) }
	if err := t.executor().Query(t.ctx, scan, "SELECT @@max_allowed_packet"); err != nil {
		return wrapError("read max_allowed_packet", err)
	}
	if size+len(key.Source)+len(key.EventID)+packetOverhead > limit {
		return responseTooLarge(size)
	}
	return nil
}

// responseSize returns the size of the headers and the body, as they are stored.
func responseSize(response store.Response) int {
	if response.Header == nil {
		return len(response.Body)
	}
	header, _ := json.Marshal(response.Header) // Strings always marshal.
	return len(header) + len(response.Body)
}

func responseTooLarge(size int) error {
	return fmt.Errorf("%w: %d bytes of headers and body exceed the server's max_allowed_packet; "+
		"raise that setting or store a smaller response", store.ErrResponseTooLarge, size)
}
