package main

import (
	"fmt"
	"io"
	"maps"
	"slices"
	"text/tabwriter"

	"github.com/dustin/go-humanize"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// countExpired implements sweep --dry-run: it prints how many keys a sweep would delete. It reads the whole table.
func (a *application) countExpired(out io.Writer, db *gorm.DB) error {
	ctx := db.Statement.Context
	if err := idempotency.CheckSchema(ctx, db); err != nil {
		return err
	}
	counts, err := a.admin.CountOverdue(ctx, a.retention)
	if err != nil {
		return err
	}
	expired := int64(0)
	for _, count := range counts {
		expired += count.Overdue
	}
	if a.json {
		return printJSON(out, map[string]any{"overdue": expired, "sources": a.expiredByRetention(counts)})
	}
	columns := tabwriter.NewWriter(out, 0, 0, 2, ' ', tabwriter.AlignRight)
	fmt.Fprintln(columns, "EXPIRED\tTOTAL\t  SOURCE")
	for _, count := range counts {
		fmt.Fprintf(columns, "%s\t%s\t  %q\n", humanize.Comma(count.Overdue), humanize.Comma(count.Keys), count.Source)
	}
	fmt.Fprintf(columns, "\nA sweep would delete %s. Nothing was deleted.\n", quantity(expired, "expired key"))
	return columns.Flush()
}

// expiredKeys is an element of "sources" in the JSON output of sweep --dry-run.
type expiredKeys struct {
	Source    *string `json:"source"` // It is null for all sources not named by --source.
	Retention float64 `json:"retention_seconds"`
	Expired   int64   `json:"overdue"`
}

// expiredByRetention returns one entry for each source named by --source, and a final entry for all others.
func (a *application) expiredByRetention(counts []store.SourceCount) []expiredKeys {
	others := expiredKeys{Retention: a.config.Retention.Seconds()}
	named := make(map[string]int64)
	for _, count := range counts {
		if _, ok := a.config.Sources[count.Source]; ok {
			named[count.Source] = count.Overdue
		} else {
			others.Expired += count.Overdue
		}
	}
	var list []expiredKeys
	for _, name := range slices.Sorted(maps.Keys(a.config.Sources)) {
		list = append(list, expiredKeys{Source: &name, Retention: a.config.Sources[name].Retention.Seconds(), Expired: named[name]})
	}
	return append(list, others)
}
