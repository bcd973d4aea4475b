package txscope

import (
	"database/sql"
	"sync"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// reservedConns is the set of single connections (*sql.Conn) on which the library has begun a transaction. Unlike a
// pool, a *sql.Conn would begin a second transaction on the same connection, whose COMMIT or ROLLBACK would end the
// first.
var reservedConns sync.Map

// ReserveConn reserves a *sql.Conn for one transaction until ReleaseConn, and returns an error if it is already
// reserved. It does nothing for other kinds of connection.
func ReserveConn(conn gorm.ConnPool) error {
	if _, isSingleConn := conn.(*sql.Conn); !isSingleConn {
		return nil
	}
	if _, reserved := reservedConns.LoadOrStore(conn, true); reserved {
		return store.Unsupported("this connection is already in use by another call's transaction")
	}
	running.count.Add(1)
	return nil
}

// ReleaseConn ends a reservation made by ReserveConn.
func ReleaseConn(conn gorm.ConnPool) {
	if _, reserved := reservedConns.LoadAndDelete(conn); reserved {
		running.count.Add(-1)
	}
}

// ConnReserved reports whether conn is a *sql.Conn on which a transaction of the library is open.
func ConnReserved(conn gorm.ConnPool) bool {
	if _, isSingleConn := conn.(*sql.Conn); !isSingleConn {
		return false
	}
	_, reserved := reservedConns.Load(conn)
	return reserved
}
