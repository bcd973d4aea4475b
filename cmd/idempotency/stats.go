package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"text/tabwriter"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

func newStats() *cobra.Command {
	const samplePages = 16384 // 128 MiB
	var a application
	command := &cobra.Command{
		Use:   "stats",
		Short: "Show key counts per source, and disk usage",
		Long: `Show key counts per source, and disk usage.

On PostgreSQL, this reads at most about 128 MiB. For a larger table the counts
are estimates, and a source with few keys may be missing. On MySQL and SQLite it
counts every key, so it takes longer as the table grows.`,
		Example: `  idempotency stats --dsn postgres://user@localhost:5432/shop`,
		Args:    cobra.NoArgs,
		RunE: a.withDB(func(command *cobra.Command, _ []string, db *gorm.DB) error {
			ctx := command.Context()
			if err := checkTable(ctx, db); err != nil {
				return err
			}
			s, err := a.admin.Stats(ctx, store.StatsParams{MaxPages: samplePages, Retention: a.retention})
			if err != nil {
				return err
			}
			if a.json {
				return a.printStatsJSON(ctx, command.OutOrStdout(), s)
			}
			return a.printStatsText(command.OutOrStdout(), s)
		}),
	}
	a.addFlags(command)
	a.addJSONFlag(command)
	return command
}

func (a *application) printStatsText(out io.Writer, stats store.Stats) error {
	about := ""
	if !stats.Exact {
		about = "about "
	}
	size := ""
	if stats.Bytes > 0 { // SQLite cannot always measure the table.
		size = ", " + humanize.IBytes(uint64(stats.Bytes)) + " including indexes"
	}
	fmt.Fprintf(out, "%s: %s%s%s\n", a.table, about, quantity(stats.Keys, "key"), size)
	if stats.Keys == 0 {
		return nil
	}
	if stats.Bytes > 0 && stats.Keys >= 1000 { // With fewer keys, most of the size is empty pages.
		fmt.Fprintf(out, "Average size per key: %s%d B\n", about, stats.Bytes/stats.Keys)
	}
	fmt.Fprintln(out)
	columns := tabwriter.NewWriter(out, 0, 0, 2, ' ', tabwriter.AlignRight)
	fmt.Fprintln(columns, "KEYS\tLAST 24H\tOLDEST\tNEWEST\t  SOURCE")
	for _, source := range stats.Sources {
		fmt.Fprintf(columns, "%s\t%s\t%s\t%s\t  %q\n", humanize.Comma(source.Keys), humanize.Comma(source.LastDay),
			source.Oldest.UTC().Format(time.DateOnly), humanize.Time(source.Newest), source.Source)
	}
	return columns.Flush()
}

// statsJSON is the JSON output of stats.
type statsJSON struct {
	Table         string            `json:"table"`
	At            time.Time         `json:"at"`
	Keys          int64             `json:"keys"`
	Exact         bool              `json:"exact"`
	Pages         int64             `json:"pages"`
	PagesRead     int64             `json:"pages_read"`
	Bytes         int64             `json:"bytes"`
	Oldest        time.Time         `json:"oldest,omitzero"`
	Responses     int64             `json:"answered"`
	ResponseBytes int64             `json:"answer_bytes"`
	Sources       []sourceStatsJSON `json:"sources"`
	Hours         []hourCountJSON   `json:"hours"`
	Updates       int64             `json:"updates"`
	HOTShare      *float64          `json:"hot_share"` // It is null if there were no updates.
}

type sourceStatsJSON struct {
	Source  string    `json:"source"`
	Keys    int64     `json:"keys"`
	Share   float64   `json:"share"` // It is the source's fraction of all keys.
	LastDay int64     `json:"last_24_hours"`
	Oldest  time.Time `json:"oldest,omitzero"`
	Newest  time.Time `json:"newest,omitzero"`
}

type hourCountJSON struct {
	Hour time.Time `json:"hour"`
	Keys int64     `json:"keys"`
}

// printStatsJSON prints stats as JSON, with the server's update counters added.
func (a *application) printStatsJSON(ctx context.Context, out io.Writer, stats store.Stats) error {
	storage, err := a.admin.Storage(ctx)
	if err != nil {
		return err
	}
	printed := statsJSON{
		Table:         a.table.String(),
		At:            stats.At,
		Keys:          stats.Keys,
		Exact:         stats.Exact,
		Pages:         stats.Pages,
		PagesRead:     stats.PagesRead,
		Bytes:         stats.Bytes,
		Oldest:        stats.Oldest,
		Responses:     stats.Responses,
		ResponseBytes: stats.ResponseBytes,
		Sources:       []sourceStatsJSON{},
		Updates:       storage.Updates,
	}
	for _, source := range stats.Sources {
		printed.Sources = append(printed.Sources, sourceStatsJSON{
			Source:  source.Source,
			Keys:    source.Keys,
			Share:   float64(source.Keys) / float64(stats.Keys),
			LastDay: source.LastDay,
			Oldest:  source.Oldest,
			Newest:  source.Newest,
		})
	}
	for _, hour := range stats.Hours {
		printed.Hours = append(printed.Hours, hourCountJSON(hour))
	}
	if storage.Updates > 0 {
		share := float64(storage.HOTUpdates) / float64(storage.Updates)
		printed.HOTShare = &share
	}
	return printJSON(out, printed)
}

// checkTable is idempotency.CheckSchema for a command that delivers no events, and so needs none of their functions.
func checkTable(ctx context.Context, db *gorm.DB) error {
	if err := idempotency.CheckSchema(ctx, db); !errors.As(err, new(*store.PrivilegeError)) {
		return err
	}
	return nil
}
