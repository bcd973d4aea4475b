package sharedtx

import "strings"

// MayHaveLostKeys implements store.TxHistory, for a transaction whose handler has returned. It is only meaningful on a
// database where errors do not abort a transaction, because only there does this package see every statement.
//
// A savepoint counts because it can hide from COMMIT that a cluster has rolled the transaction back.
func (t *Transaction) MayHaveLostKeys() bool { return t.mayHaveLostKeys.Load() }

// recordIfNamesKeyTable records a write whose text contains the name of the key table. Package txscope rejects GORM's
// writes to that table, but not those that are sent directly on the connection.
func (t *Transaction) recordIfNamesKeyTable(query string) {
	if t.KeyTable != "" && containsFold(query, t.KeyTable) {
		t.mayHaveLostKeys.Store(true)
	}
}

// containsFold is strings.Contains without regard to case, for a name in ASCII.
func containsFold(text, name string) bool {
	const caseBit = 0x20
	first := name[0] | caseBit
	for i := 0; i+len(name) <= len(text); i++ {
		if text[i]|caseBit == first && strings.EqualFold(text[i:i+len(name)], name) {
			return true
		}
	}
	return false
}
