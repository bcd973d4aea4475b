package main

import (
	"fmt"
	"io"
	"text/tabwriter"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/inspection"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
)

func newStats() *cobra.Command {
	const samplePages = 16384 // 128 MiB
	var a application
	command := &cobra.Command{
		Use:   "stats",
		Short: "Show how many keys there are, of whom, and what they take",
		Long: `Show how many keys there are, of whom, and what they take.

It reads at most about 128 MiB of the table. On a larger one the numbers of keys
are estimates, and a source with few keys may be missing.`,
		Example: `  idempotency stats --dsn postgres://user@localhost:5432/shop`,
		Args:    cobra.NoArgs,
		RunE: a.connected(func(command *cobra.Command, _ []string, db *gorm.DB) error {
			s, err := a.sample(db, samplePages)
			if err != nil {
				return err
			}
			out, about := command.OutOrStdout(), ""
			if a.json {
				return a.printStats(out, db, s)
			}
			if !s.Exact {
				about = "about "
			}
			whole := humanize.IBytes(uint64(s.Bytes)) //nolint:gosec // a size is not negative
			fmt.Fprintf(out, "%s: %s%s keys in %s with indexes\n", a.table, about, humanize.Comma(s.Keys), whole)
			if s.Keys == 0 {
				return nil
			}
			if s.Keys >= 1000 { // with fewer, most of the size is empty pages
				fmt.Fprintf(out, "A key takes %s%d B.\n", about, s.Bytes/s.Keys)
			}
			fmt.Fprintln(out)
			columns := tabwriter.NewWriter(out, 0, 0, 2, ' ', tabwriter.AlignRight)
			fmt.Fprintln(columns, "keys\tlast 24 h\toldest\tnewest\t  source")
			for _, of := range s.Sources {
				fmt.Fprintf(columns, "%s\t%s\t%s\t%s\t  %q\n", humanize.Comma(of.Keys), humanize.Comma(of.LastDay),
					of.Oldest.UTC().Format(time.DateOnly), humanize.Time(of.Newest), of.Name)
			}
			return columns.Flush()
		}),
	}
	a.addFlags(command)
	a.addJSON(command)
	return command
}

// printStats adds what only scripts ask for.
func (a *application) printStats(out io.Writer, db *gorm.DB, s postgres.Sample) error {
	numbers, err := postgres.ReadNumbers(db.Statement.Context, db.Statement.ConnPool, a.table)
	if err != nil {
		return err
	}
	printed := struct {
		Table string `json:"table"`
		postgres.Sample

		Updates  int64    `json:"updates"`
		HOTShare *float64 `json:"hot_share"` // null: there were no updates
	}{a.table.String(), s, numbers.Updates, nil}
	if numbers.Updates > 0 {
		share := float64(numbers.HOTUpdates) / float64(numbers.Updates)
		printed.HOTShare = &share
	}
	return printJSON(out, printed)
}

// sample reads so many pages of the table, after making sure that it is one of keys.
func (a *application) sample(db *gorm.DB, pages int64) (postgres.Sample, error) {
	ctx := db.Statement.Context
	if err := idempotency.CheckSchema(ctx, db); err != nil {
		return postgres.Sample{}, err
	}
	policy, err := inspection.RetentionOf(db)
	if err != nil {
		return postgres.Sample{}, err
	}
	return postgres.ReadSample(ctx, db.Statement.ConnPool, a.table, pages, policy, 0)
}
