package clusters_test

import (
	"errors"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
)

const interpolateParams = "&interpolateParams=true"

// interpolating opens another pool on each node, with the setting that the application's own transactions need on Galera.
func interpolating(t *testing.T, nodes []*gorm.DB) (pools []*gorm.DB) {
	t.Helper()
	for _, node := range nodes {
		pools = append(pools, new(wire).connect(t, dsnOf(node)+interpolateParams, plainPool))
	}
	return pools
}

// libraryWrite is a call that writes to one of the library's tables.
type libraryWrite func(db *gorm.DB, event string) error

func libraryWrites(t *testing.T, node *gorm.DB) map[string]libraryWrite {
	t.Helper()
	in, err := inbox.New(node, inbox.Config{})
	requireNoError(t, err)
	return map[string]libraryWrite{
		"Do":      func(db *gorm.DB, event string) error { return viaDo(db, event, "", readCounter).err },
		"DoBatch": func(db *gorm.DB, event string) error { return viaDoBatch(db, event, "", readCounter).err },
		"Add":     func(db *gorm.DB, event string) error { return in.Add(db, inbox.Message{Source: source, ID: event}) },
		"Settle": func(db *gorm.DB, event string) error {
			_, err := idempotency.Settle(t.Context(), db, source, event)
			return err
		},
		"Forget": func(db *gorm.DB, event string) error {
			err := idempotency.Forget(t.Context(), db, source, event)
			if errors.Is(err, idempotency.ErrKeyNotFound) {
				return nil
			}
			return err
		},
	}
}

func assertRejected(t *testing.T, err error) {
	t.Helper()
	if !errors.Is(err, idempotency.ErrUnsupported) || !strings.Contains(err.Error(), "interpolateParams=true") {
		t.Errorf("got %v, want ErrUnsupported with the remedy", err)
	}
}

// The caller commits regardless of the call's result. A call that has succeeded must then have left its row.
func testCallerCannotLoseAWrite(t *testing.T, c cluster) {
	nodes := c.openWithInbox(t)
	writes := libraryWrites(t, nodes[0])
	for name, table := range map[string]string{"Add": "idempotency_keys_inbox", "Do": "idempotency_keys", "DoBatch": "idempotency_keys"} {
		t.Run(name, func(t *testing.T) {
			var w wire
			db := w.connect(t, dsnOf(nodes[0]), plainPool)
			var callErr, commitErr error
			w.conflictAtWideStatement(t, nodes[0], func() {
				commitErr = db.Transaction(func(caller *gorm.DB) error {
					callErr = writes[name](caller, name)
					return errors.Join(createOrder(name, "caller")(caller), drain(caller, wideSelect, 1))
				})
			}, func() error { return nodes[0].Exec("ALTER TABLE orders COMMENT 'changed'").Error })
			if callErr == nil && commitErr == nil {
				assertOnAllNodes(t, nodes, "SELECT COUNT(*) FROM "+table+" WHERE event_id = '"+name+"'", 1)
			}
			assertRejected(t, callErr)
		})
	}
}

func testConflictReachesAnInterpolatingCaller(t *testing.T, c cluster) {
	nodes := c.openWithInbox(t)
	db := interpolating(t, nodes)[0]
	for name, write := range libraryWrites(t, nodes[0]) {
		caller := db.Begin()
		requireNoError(t, errors.Join(write(caller, name), createOrder(name, "caller")(caller)))
		requireNoError(t, nodes[0].Exec("ALTER TABLE orders COMMENT 'changed'").Error)
		assertTransient(t, readCounter(caller))
		caller.Rollback()
	}
}

func testOnlyPreparingCallersAreRejected(t *testing.T, c cluster) {
	nodes := c.openWithInbox(t)
	for setup, test := range map[string]struct {
		parameters  string
		prepareStmt bool
		isRejected  bool
	}{
		"default DSN":       {isRejected: true},
		"interpolateParams": {parameters: interpolateParams},
		"PrepareStmt":       {parameters: interpolateParams, prepareStmt: true, isRejected: true},
	} {
		for pool, open := range poolTypes {
			for name, write := range libraryWrites(t, nodes[0]) {
				t.Run(setup+"/"+pool+"/"+name, func(t *testing.T) {
					event := setup + pool + name
					db := new(wire).connect(t, dsnOf(nodes[0])+test.parameters, open).Session(&gorm.Session{PrepareStmt: test.prepareStmt})
					for range 2 { // The first call finds out what the pool does.
						requireNoError(t, db.Transaction(func(caller *gorm.DB) error {
							err := write(caller, event)
							if test.isRejected {
								assertRejected(t, err)
							} else {
								requireNoError(t, err)
							}
							return createOrder(event, "caller")(caller)
						}))
					}
					assertOrders(t, nodes, event, "caller", "caller")

					requireNoError(t, write(db, "standalone "+event))
					requireNoError(t, viaDo(db, "outer "+event, "", func(tx *gorm.DB) error {
						requireNoError(t, write(tx, "nested "+event))
						if pool == "custom pool" { // Its transactions cannot join a handler.
							return nil
						}
						return db.Transaction(func(own *gorm.DB) error { return write(own, "store's "+event) })
					}).err)
				})
			}
		}
	}
}

// Migration tools run their steps in a transaction, which DDL commits. That is not a conflict.
func testAddAfterImplicitCommit(t *testing.T, c cluster) {
	nodes := c.openWithInbox(t)
	in, err := inbox.New(nodes[0], inbox.Config{})
	requireNoError(t, err)
	for name, open := range poolTypes {
		addAfterDDL := func(tx *gorm.DB) error {
			requireNoError(t, tx.Exec("ALTER TABLE orders COMMENT 'changed'").Error)
			return in.Add(tx, inbox.Message{Source: source, ID: name, OrderingKey: "key"})
		}
		// A rollback that the caller's query has hidden looks the same.
		assertRejected(t, new(wire).connect(t, dsnOf(nodes[0]), open).Transaction(addAfterDDL))
		requireNoError(t, new(wire).connect(t, dsnOf(nodes[0])+interpolateParams, open).Transaction(addAfterDDL))
	}
	assertOnAllNodes(t, nodes, "SELECT COUNT(*) FROM idempotency_keys_inbox", len(poolTypes))
}
