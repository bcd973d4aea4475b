package sharedtx

import (
	"context"
	"fmt"
	"slices"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// SET LOCAL lasts until the transaction ends, but a nested transaction is only a savepoint. Its rollback restores
// the settings. This file makes its commit do so too, and keeps the statements of other handles from running as its tenant.
// It closes cursors in the same way.
//
// The methods require the connection lock.

// The reasons for rejecting a statement or a commit.
const (
	reasonUnknownSetting = "set_config has a computed name, so the setting cannot be restored when the store's transaction ends; " +
		"pass the name as a literal or a parameter"
	reasonForeignSetting = "another open transaction inside the handler has changed %s, which would apply here too; " +
		"use that transaction's handle, or wait until it has ended"
)

// savedSetting is the value that a setting had before an open nested transaction changed it.
type savedSetting struct {
	store.Setting

	tx *Subtx
}

// watchSettings must be called before a statement of s is sent. It returns an error if the statement must not run.
func (s *Subtx) watchSettings(ctx context.Context, query string, args []any, mode access) error {
	t := s.t
	if watcher := t.Traits.SettingsWatcher; watcher != nil {
		watcher.WatchSettings(query, args)
	}
	var names []string
	if tx := s.settingsTx(); t.mustRestore(tx) {
		names = sqltext.LocalSettings(query, args)
		tx.cursors = append(tx.cursors, sqltext.DeclaredCursors(query)...)
	}
	if err := s.saveSettings(ctx, names); err != nil {
		return err
	}
	if len(names) > 0 && sqltext.OnlySetsOrReads(query) {
		return nil // The transaction may need several statements to choose its own tenant.
	}
	for i, saved := range t.settings {
		if !saved.SelectsTenant || t.isOverridden(i) {
			continue
		}
		if !s.Within(saved.tx) {
			return s.reject(fmt.Sprintf(reasonForeignSetting, saved.Name))
		}
		if mode == writeAccess && !s.isReadOnly() && saved.tx.changesBeforeTenant == nil {
			if err := s.countChangesFor(ctx, saved.tx); err != nil {
				return err
			}
		}
	}
	return nil
}

// countChangesFor is called before a statement of s makes the first write as the tenant of tx.
func (s *Subtx) countChangesFor(ctx context.Context, tx *Subtx) error {
	t := s.t
	return t.runStatement(ctx, s, "", writeAccess, func() (err error) {
		tx.changesBeforeTenant, err = t.Traits.LocalSettings.CountChanges(ctx, t.Conn)
		return err
	})
}

// isOverridden reports whether a later transaction has changed the saved setting at index again.
func (t *Transaction) isOverridden(index int) bool {
	return slices.ContainsFunc(t.settings[index+1:], func(later savedSetting) bool { return later.Name == t.settings[index].Name })
}

// settingsTx returns the transaction whose end restores a setting that s changes. A single statement changes it for its handler,
// which has no tx behind a middleware.
func (s *Subtx) settingsTx() *Subtx {
	if s.isStatement {
		return s.parent.logicalTx()
	}
	return s.logicalTx()
}

// mustRestore reports whether the commit of tx must end its settings and cursors, because the server does not.
func (t *Transaction) mustRestore(tx *Subtx) bool {
	return t.Traits.LocalSettings != nil && t.isOpen(tx)
}

// saveSettings reads those of the settings that the transaction of s has not changed yet.
func (s *Subtx) saveSettings(ctx context.Context, names []string) error {
	t := s.t
	tx := s.settingsTx()
	for _, name := range names {
		if name == "" {
			return s.reject(reasonUnknownSetting)
		}
		if slices.ContainsFunc(t.settings, func(saved savedSetting) bool { return saved.tx == tx && saved.Name == name }) {
			continue
		}
		saved := savedSetting{tx: tx}
		err := t.runStatement(ctx, s, "", writeAccess, func() (err error) { // The change itself uses the same savepoint.
			saved.Setting, err = t.Traits.LocalSettings.ReadSetting(ctx, t.Conn, name)
			return err
		})
		if err != nil {
			return err
		}
		t.settings = append(t.settings, saved)
	}
	return nil
}

// restoreSettings is called before s commits. It counts as a write, so that no other work's rollback can reverse it unnoticed.
func (s *Subtx) restoreSettings() error {
	t := s.t
	var original []store.Setting
	for i, saved := range slices.Backward(t.settings) { // A role may be needed for the settings that were changed after it.
		if saved.tx != s {
			continue
		}
		if t.isOverridden(i) {
			return s.reject(fmt.Sprintf(reasonForeignSetting, saved.Name))
		}
		original = append(original, saved.Setting)
	}
	if len(original) == 0 && len(s.cursors) == 0 {
		return nil
	}

	settings := t.Traits.LocalSettings
	c := conn{connector: connector{subtx: s}, begun: s}
	ctx, done := c.supervise(s.ctx, &Statement{Query: "COMMIT"}) // The errors of the triggers are those of the commit.
	err := t.runStatement(ctx, s, "", writeAccess, func() error {
		if s.changesBeforeTenant != nil { // At the real commit, the triggers would lack the tenant.
			if err := settings.RunDeferredTriggers(ctx, t.Conn, s.changesBeforeTenant); err != nil {
				return err
			}
		}
		if err := settings.CloseCursors(ctx, t.Conn, s.cursors); err != nil {
			return err
		}
		return settings.RestoreSettings(ctx, t.Conn, original)
	})
	done(err)
	return err
}
