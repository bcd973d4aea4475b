package txscope

import (
	"database/sql"
	"sync"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// reservedConns are the single connections, of type *sql.Conn, on which the library has begun a transaction of its own.
// Unlike a pool's handle, a *sql.Conn would begin a second transaction on the same connection, whose COMMIT or ROLLBACK
// is the first one's.
var reservedConns sync.Map

// ReserveConn takes a single connection for a transaction, until it is freed.
func ReserveConn(conn gorm.ConnPool) error {
	if _, single := conn.(*sql.Conn); !single {
		return nil
	}
	if _, taken := reservedConns.LoadOrStore(conn, true); taken {
		return store.Unsupported("a single connection on which another call's transaction has begun")
	}
	return nil
}

// ReleaseConn gives a connection back that Occupy has taken.
func ReleaseConn(conn gorm.ConnPool) { reservedConns.Delete(conn) }

// ConnReserved reports whether a transaction of the library runs on a single connection.
func ConnReserved(conn gorm.ConnPool) bool {
	_, single := conn.(*sql.Conn)
	if !single {
		return false
	}
	_, taken := reservedConns.Load(conn)
	return taken
}
