package migrations

import (
	"context"
	"database/sql"
	"embed"
	"errors"
	"fmt"
	"slices"
	"strings"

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
// A shared table would break Down for every call without [WithInbox].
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

// upInbox applies the inbox's migrations, if the options include them. The key table must exist.
func upInbox(ctx context.Context, db *sql.DB, o options) error {
	if !o.inbox {
		return nil
	}
	keys, err := detectTarget(ctx, db, o)
	if err != nil {
		return err
	}
	if err := keys.resolveTenant(ctx, db); err != nil {
		return err
	}

	// The checks resolve the name as the application does, whereas the migrations use the schema of the key table.
	inbox := keys.inbox()
	if err := inbox.checkNameConflict(ctx, db); err != nil {
		return err
	}
	qualified := keys.inbox()
	if err := qualified.backend.inspect(ctx, db); err != nil {
		return err
	}
	if err := qualified.applyRequired(ctx, db, o); err != nil {
		return err
	}
	if err := inbox.checkMigrated(ctx, db); err != nil {
		return err
	}
	qualified.applyOptional(ctx, db, o)
	if errors.Is(ctx.Err(), context.Canceled) { // A pipeline that is interrupted here must not pass.
		return ctx.Err()
	}
	return nil
}

// checkMigrated checks the table after its required migrations have been applied.
func (t inboxTarget) checkMigrated(ctx context.Context, db *sql.DB) error {
	problems, err := t.problems(ctx, db)
	if err != nil {
		return err
	}
	if slices.Contains(problems, store.InboxMissingProblem) {
		return schemaError(fmt.Sprintf("the inbox's migration is recorded as applied in %[1]s, but table %[2]s is missing or "+
			"inaccessible; if it was dropped, drop %[1]s too and rerun the migrations", t.versionTable, t.name()))
	}
	if slices.Contains(problems, store.InboxOutdatedProblem) {
		return schemaError(fmt.Sprintf("table %s lacks a column for ordering keys, although its migration is recorded: "+
			`add it as in "idempotency migrate sql --inbox"`, t.name()))
	}
	return t.problemsError(slices.DeleteFunc(problems, isTriggerProblem))
}

// name returns the name of the inbox table.
func (t inboxTarget) name() store.Table { return t.table.Inbox() }

// inboxNotEmptyMessage is the message with which the Down section of the first migration fails.
const inboxNotEmptyMessage = "the inbox has pending messages or dead letters: " +
	"process or discard them (or delete the rows of its table) and then roll back again"

// down rolls back all of the inbox's migrations, so that one call removes the inbox.
func (t inboxTarget) down(ctx context.Context, db *sql.DB, o options) error {
	if err := t.backend.inspect(ctx, db); err != nil {
		return err
	}
	appliedAt, err := t.appliedAt(ctx, db, t.migrations()[0].version)
	if err != nil {
		return err
	}
	if err := t.checkNameConflict(ctx, db); err != nil {
		return err
	}
	if appliedAt.IsZero() {
		return t.checkAbsent(ctx, db)
	}

	// The first migration has the guard that counts, but the others would be rolled back by then.
	errNotEmpty := fmt.Errorf("%s was not dropped, because %s", t.name(), inboxNotEmptyMessage)
	anyRow, _ := store.ReadCatalog(ctx, db)("SELECT 1 FROM " + t.quoteTable(t.name()) + " LIMIT 1") // The table may be gone.
	if len(anyRow) > 0 {
		return errNotEmpty
	}
	provider, err := t.newRollbackProvider(db)
	if err != nil {
		return err
	}
	results, err := provider.DownTo(ctx, 0)
	o.notifyRolledBack(t.migrations(), results...)
	if err != nil && strings.Contains(err.Error(), inboxNotEmptyMessage) { // The rest of the text is about the guard's SQL.
		return errNotEmpty
	}
	return t.explainFailedRollback(err)
}

// checkAbsent keeps a rollback from succeeding while the inbox table remains.
func (t inboxTarget) checkAbsent(ctx context.Context, db *sql.DB) error {
	read := store.ReadCatalog(ctx, db)
	columns, err := read(t.backend.catalog().ColumnsQuery(t.name()))
	if err != nil || len(columns) == 0 {
		return err
	}
	return fmt.Errorf("nothing was rolled back, because %s exists but is not recorded in %s: "+
		"roll it back with the tool that created it, such as goose", t.name(), t.versionTable)
}

// script returns the inbox's part of [SQL].
func (t inboxTarget) script() string {
	parts := []string{stripAnnotations(t.conflictGuard()), t.backend.createVersionTableSQL()}
	for _, m := range t.migrations() {
		parts = append(parts, t.backend.applyIfPendingSQL(m))
	}
	return strings.Join(parts, "")
}

// exportedMigrations returns the migrations with the text that another goose runs.
func (t inboxTarget) exportedMigrations() []migration {
	list := t.migrations()
	first := &list[0]
	first.text = withGuard(first.text, upAnnotation, t.backend.dialectGuard()+"\n"+t.backend.searchPathGuard()+t.conflictGuard())
	if protection := t.backend.protectionSQL(); protection != "" {
		first.text = strings.Replace(first.text, downAnnotation, protection+"\n"+downAnnotation, 1)
	}
	for i, m := range list {
		if !m.concurrent {
			list[i].text = withGuard(m.text, downAnnotation, t.conflictGuard())
		}
	}
	return list
}

// checkNameConflict returns an error if a table with the inbox's name exists and belongs to the application.
func (t inboxTarget) checkNameConflict(ctx context.Context, db *sql.DB) error {
	return t.checkIdentity(ctx, db, t.identity())
}

// conflictGuard returns checkNameConflict as SQL.
func (t inboxTarget) conflictGuard() string { return t.identityGuard(t.identity()) }

func (t inboxTarget) identity() identity {
	return identity{
		table:   t.name(),
		columns: store.InboxIdentity,
		remedy:  "rename it or give the keys another name with migrations.WithTable (--table) and Config.Table",
	}
}

// validate returns an error that wraps store.ErrSchema if the inbox table is missing or unusable.
func (t inboxTarget) validate(ctx context.Context, db *sql.DB) error {
	if err := t.checkNameConflict(ctx, db); err != nil {
		return err
	}
	problems, err := t.problems(ctx, db)
	if err != nil {
		return err
	}
	return t.problemsError(problems)
}

func isTriggerProblem(problem string) bool { return problem == store.InboxTriggerProblem }

// problems returns each reason that the inbox table cannot be used.
func (t inboxTarget) problems(ctx context.Context, db *sql.DB) ([]string, error) {
	return t.backend.catalog().InboxProblems(store.ReadCatalog(ctx, db))
}

// problemsError returns an error that lists the problems, or nil if there are none.
func (t inboxTarget) problemsError(problems []string) error {
	if len(problems) == 0 {
		return nil
	}
	return schemaError(fmt.Sprintf("table %s cannot be used: %s", t.name(), strings.Join(problems, "; ")))
}

// warnings returns the inbox's part of [Warnings], for a usable table.
func (t inboxTarget) warnings(ctx context.Context, db *sql.DB) ([]string, error) {
	statements, err := t.backend.catalog().MissingInboxIndexes(store.ReadCatalog(ctx, db))
	if err != nil {
		return nil, err
	}
	warnings := indexWarnings(statements)
	placement, err := t.backend.inboxPlacementWarning(ctx, db)
	if placement != "" {
		warnings = append(warnings, placement)
	}
	return warnings, err
}
