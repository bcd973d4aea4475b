package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

var errKeysWithoutExpiry = errors.New("some keys have no expiry time because an earlier version stored them: " +
	"to sweep them, set --retention to the application's Config.Retention")

// checkAllKeysExpire returns an error if --retention is not set, although there are keys that cannot be swept without
// it.
func (a *application) checkAllKeysExpire(ctx context.Context) error {
	if a.config.Retention != unknownRetention {
		return nil
	}
	found, err := a.admin.HasKeysWithoutExpiry(ctx)
	if err != nil {
		return err
	}
	if found {
		return errKeysWithoutExpiry
	}
	return nil
}

// checkSourceFlags rejects --source without --retention if any key has no expiry time. Such a sweep would backfill the
// other sources' keys with unknownRetention, and they would never expire.
func (a *application) checkSourceFlags(ctx context.Context) error {
	if len(a.config.Sources) == 0 {
		return nil
	}
	return a.checkAllKeysExpire(ctx)
}

// checkRetentionFlags validates the retention flags against the table, before a sweep. It returns notes for the user:
// which keys the flags keep, and which flags have no effect.
func (a *application) checkRetentionFlags(db *gorm.DB) (notes []string, err error) {
	if a.retentions().Shortest() == unknownRetention {
		return nil, nil
	}
	ctx := db.Statement.Context
	if err := idempotency.CheckSchema(ctx, db); err != nil {
		return nil, err
	}
	if err := a.checkSourceFlags(ctx); err != nil {
		return nil, err
	}
	if len(a.config.Sources) > 0 && !a.json {
		notes = append(notes, a.describeKeptKeys())
	}
	unused, err := a.unusedRetentionFlags(ctx)
	if err != nil {
		return nil, err
	}
	if len(unused) > 0 {
		notes = append(notes, fmt.Sprintf("In this sweep, no key is affected by %s. A retention can keep keys longer, but never "+
			`deletes them before their stored expiry time. To change that time, use "idempotency retain".`, strings.Join(unused, " or ")))
	}
	return notes, nil
}

// describeKeptKeys explains --source, which is easily mistaken for a filter.
func (a *application) describeKeptKeys() string {
	var minimums []string
	for _, name := range slices.Sorted(maps.Keys(a.config.Sources)) {
		minimums = append(minimums, fmt.Sprintf("%s for %q", formatDuration(a.config.Sources[name].Retention), name))
	}
	if a.config.Retention != unknownRetention {
		minimums = append(minimums, formatDuration(a.config.Retention)+" for other sources")
	}
	return "--source is not a filter: all sources are swept. Keys are kept until they expire, and for at least: " + strings.Join(minimums, ", ") + "."
}

// unusedRetentionFlags returns the retention flags that make no difference to the next sweep.
func (a *application) unusedRetentionFlags(ctx context.Context) ([]string, error) {
	given := a.retentions()
	var unused []string
	for _, source := range slices.Sorted(maps.Keys(given)) {
		if given[source] == unknownRetention {
			continue
		}
		applies, err := a.admin.RetentionApplies(ctx, onlyFor(source, given))
		switch {
		case err != nil:
			return nil, err
		case applies:
		case source == "":
			unused = append(unused, "--retention")
		default:
			unused = append(unused, "--source "+source)
		}
	}
	return unused, nil
}

// onlyFor returns a copy of the retentions in which those of all other sources are zero.
func onlyFor(source string, retentions store.Retentions) store.Retentions {
	only := make(store.Retentions)
	for name := range retentions {
		only[name] = 0
	}
	only[source] = retentions[source]
	return only
}
