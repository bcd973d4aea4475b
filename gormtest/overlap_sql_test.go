package gormtest

import (
	"maps"
	"testing"
)

// This is shortened output of MariaDB. Session 33 waits for session 32, whose commit is too brief for a test to catch reliably.
const innodbStatus = `---TRANSACTION 12578, ACTIVE 0 sec starting index read
mysql tables in use 1, locked 1
LOCK WAIT 2 lock struct(s), heap size 1128, 1 row lock(s)
MariaDB thread id 33, OS thread handle 140189679302336, query id 31904 localhost root Updating
------- TRX HAS BEEN WAITING 525 us FOR THIS LOCK TO BE GRANTED:
------------------
---TRANSACTION 12577, COMMITTED IN MEMORY committing
2 lock struct(s), heap size 1128, 1 row lock(s), undo log entries 1
MariaDB thread id 32, OS thread handle 140189603194560, query id 31906 localhost root Commit
COMMIT
---TRANSACTION 12096, ACTIVE 0 sec
mysql tables in use 1, locked 1
4 lock struct(s), heap size 1128, 1 row lock(s), undo log entries 3
MariaDB thread id 30, OS thread handle 140189679609536, query id 30689 localhost root User lock
---TRANSACTION (0x7f80741c2180), not started
0 lock struct(s), heap size 1128, 0 row lock(s)
`

func TestOverlapCountsACommittingTransactionAsOpen(t *testing.T) {
	t.Parallel()
	want := map[string]bool{"33": true, "32": false, "30": false}
	if got := openTransactions(innodbStatus); !maps.Equal(got, want) {
		t.Errorf("got the transactions %v, want %v", got, want)
	}
}
