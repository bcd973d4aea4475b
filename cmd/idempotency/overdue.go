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

// countOverdue counts what a sweep would delete. It reads the whole table.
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
	for _, of := range counts {
		overdue += of.Overdue
	}
	if a.json {
		return printJSON(out, map[string]any{"overdue": overdue, "sources": a.overdueByRetention(counts)})
	}
	columns := tabwriter.NewWriter(out, 0, 0, 2, ' ', tabwriter.AlignRight)
	fmt.Fprintln(columns, "overdue\tof keys\t  source")
	for _, of := range counts {
		fmt.Fprintf(columns, "%s\t%s\t  %q\n", humanize.Comma(of.Overdue), humanize.Comma(of.Keys), of.Source)
	}
	fmt.Fprintf(columns, "\nOverdue are %s keys. Nothing was deleted.\n", humanize.Comma(overdue))
	return columns.Flush()
}

type overdueKeys struct {
	Source    *string `json:"source"` // null: all that --source does not name
	Retention float64 `json:"retention_seconds"`
	Overdue   int64   `json:"overdue"`
}

func (a *application) overdueByRetention(counts []store.SourceCount) []overdueKeys {
	others, named := overdueKeys{Retention: a.config.Retention.Seconds()}, make(map[string]int64)
	for _, of := range counts {
		if _, isNamed := a.config.Sources[of.Source]; isNamed {
			named[of.Source] = of.Overdue
		} else {
			others.Overdue += of.Overdue
		}
	}
	var list []overdueKeys
	for _, name := range slices.Sorted(maps.Keys(a.config.Sources)) {
		list = append(list, overdueKeys{&name, a.config.Sources[name].Retention.Seconds(), named[name]})
	}
	return append(list, others)
}
