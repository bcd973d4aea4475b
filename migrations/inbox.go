package migrations

import (
	"context"
	"database/sql"
	"embed"
	"errors"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// inboxFiles has a directory for each dialect. It is not part of [FS], whose users run every file that they find.
//
//go:embed inbox
var inboxFiles embed.FS

// inboxTarget is a target with the inbox's migrations and version table. Its field table is still the key table, from
// which the inbox takes its name and schema.
//
// The version table is separate because goose rolls back the newest record, and fails if it does not know that version.
// A shared table would break Down for released versions, and for every call without [WithInbox].
type inboxTarget struct{ *target }

// inbox returns the inbox of the key table t.
func (t *target) inbox() inboxTarget {
	derived := *t
	derived.versionTable = t.versionTable.Inbox()
	derived.files = mustSub(inboxFiles, "inbox/"+t.dialect)
	derived.partitions = 0
	derived.hasVersions = false
	derived.backend, _ = backends[t.dialect](&derived) // It has accepted t.
	return inboxTarget{target: &derived}
}

// checkInboxNames returns an error if two of the four tables would have the same name.
func checkInboxNames(keyTable, versionTable store.Table) error {
	names := map[string]bool{}
	for _, table := range []store.Table{keyTable, keyTable.Inbox(), versionTable, versionTable.Inbox()} {
		names[table.String()] = true
	}
	if len(names) < 4 {
		return errors.New(`choose another name: the inbox adds "_inbox" to this name and to that of the idempotency keys table, ` +
			"and all four names must differ")
	}
	return nil
}

// upInbox applies the inbox's migrations, if the options include them.
func upInbox(ctx context.Context, db *sql.DB, o options) error {
	if !o.inbox {
		return nil
	}
	t, err := detectTarget(ctx, db, o)
	if err != nil {
		return err
	}
	in := t.inbox()
	if err := in.backend.inspect(ctx, db); err != nil {
		return err
	}
	if err := in.ensureVersionTable(ctx, db, ""); err != nil {
		return err
	}
	provider, err := in.newProvider(db)
	if err != nil {
		return err
	}
	applied, err := in.applyTransactional(ctx, provider)
	o.notify(in.migrations(), applied...)
	return err
}
