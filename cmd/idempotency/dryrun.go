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

// countOverdue implements sweep --dry-run: it prints how many keys a sweep would delete. It reads the whole table.
func (a *application) countOverdue(out io.Writer, db *gorm.DB) error {
	ctx := db.Statement.Context
	if err := idempotency.CheckSchema(ctx, db); err != nil {
		return err
	}
	counts, err := a.admin.CountOverdue(ctx, a.retention)
	if err != nil {
		return err
	}
	overdue := int64(0)
	for _, count := range counts {
		overdue += count.Overdue
	}
	if a.json {
		return printJSON(out, map[string]any{"overdue": overdue, "sources": a.overdueByRetention(counts)})
	}
	columns := tabwriter.NewWriter(out, 0, 0, 2, ' ', tabwriter.AlignRight)
	fmt.Fprintln(columns, "overdue\tof keys\t  source")
	for _, count := range counts {
		fmt.Fprintf(columns, "%s\t%s\t  %q\n", humanize.Comma(count.Overdue), humanize.Comma(count.Keys), count.Source)
	}
	fmt.Fprintf(columns, "\nOverdue are %s keys. Nothing was deleted.\n", humanize.Comma(overdue))
	return columns.Flush()
}

// overdueKeys is an element of "sources" in the JSON output of sweep --dry-run.
type overdueKeys struct {
	Source    *string `json:"source"` // It is null for all sources not named by --source.
	Retention float64 `json:"retention_seconds"`
	Overdue   int64   `json:"overdue"`
}

// overdueByRetention returns one entry for each source named by --source, and a final entry for all others.
func (a *application) overdueByRetention(counts []store.SourceCount) []overdueKeys {
	others := overdueKeys{Retention: a.config.Retention.Seconds()}
	named := make(map[string]int64)
	for _, count := range counts {
		if _, ok := a.config.Sources[count.Source]; ok {
			named[count.Source] = count.Overdue
		} else {
			others.Overdue += count.Overdue
		}
	}
	var list []overdueKeys
	for _, name := range slices.Sorted(maps.Keys(a.config.Sources)) {
		list = append(list, overdueKeys{Source: &name, Retention: a.config.Sources[name].Retention.Seconds(), Overdue: named[name]})
	}
	return append(list, others)
}
