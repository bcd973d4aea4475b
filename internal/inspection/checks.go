package inspection

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
)

type check func(context.Context) error

const late = 24 * time.Hour // a job that sweeps once a night is in time

func (i *inspection) run(ctx context.Context, checks []check) error {
	for _, check := range checks {
		if err := check(ctx); errors.Is(err, store.ErrSchema) {
			i.report.find("schema", critical, err.Error(),
				"Run the migrations: migrations.Up, or the command idempotency migrate up. Mend by hand what is wrong after them. "+
					"If the table has another name, correct Config.Table, or --table.")
			return nil // nothing else can be looked at
		} else if err != nil {
			return err
		}
	}
	return nil
}

func (i *inspection) schema(ctx context.Context) error {
	if _, err := i.q.ExecContext(ctx, postgres.Bound); err != nil {
		return fmt.Errorf("limit the transaction: %w", err)
	}
	return postgres.CheckSchema(ctx, i.q, i.table)
}

func (i *inspection) distribution(ctx context.Context) error {
	_, others, err := postgres.Distributed(ctx, i.q, i.table)
	if others {
		i.report.find("undistributed", warning,
			"Citus has spread tables of this database over other servers, and the keys are in an ordinary table. The other servers commit first. "+
				"If this server fails in between, an effect in those tables stays without its key, and happens again.",
			fmt.Sprintf("Distribute the keys too: SELECT create_distributed_table('%s', 'event_id', shard_count => 4).", i.table.Quoted()))
	}
	return err
}

func (i *inspection) holders(ctx context.Context) error {
	holder, err := postgres.LongHolder(ctx, i.q, i.table)
	if holder != "" {
		i.report.find("long-holder", warning,
			"A transaction that is older than a minute holds keys: "+holder+". Duplicates of their events wait, or are told that the event is in flight.",
			"See in pg_stat_activity what it does. You can end it by pg_terminate_backend: its effect is undone with its claims, and the next "+
				"delivery runs the handler again. Then give handlers a deadline, and call other services outside of them.")
	}
	return err
}

func (i *inspection) indexes(ctx context.Context) error {
	missing, err := postgres.MissingIndexes(ctx, i.q, i.table, i.table.IndexPrefix())
	if err != nil {
		return err
	}
	if len(missing) > 0 {
		i.report.find("missing-index", warning,
			"The table lacks an index, or it is invalid. Without it a sweep reads the whole table, and claims that were never completed are not looked for.",
			"Run, each by itself: "+strings.Join(missing, "; "))
		return nil
	}
	source, id, found, err := postgres.Incomplete(ctx, i.q, i.table)
	if found {
		i.report.find("incomplete-claims", warning,
			fmt.Sprintf("There are claims that were committed and never completed, first of all event %q of source %q. "+
				"Deliveries of these events are in flight for ever. Code other than this library has written them.", id, source),
			fmt.Sprintf("Find out who writes them: SELECT source, event_id, claimed_at FROM %s WHERE completed_at IS NULL. If their effect happened, "+
				"set completed_at; if not, forget them: idempotency forget.", i.table.Quoted()))
	}
	return err
}

func (i *inspection) ages(ctx context.Context) error {
	shortest := i.retention.Fallback.Shortest()
	const vanishedShare = 0.1 // of the keys has to be gone too early for a finding
	var sample postgres.Sample
	var vanished float64
	for _, pages := range []int64{256, 16384} { // a few pages may miss the oldest keys where most of the table is empty
		i.report.Sampled = pages
		var err error
		if sample, err = postgres.ReadSample(ctx, i.q, i.table, pages, i.retention, late); err != nil || sample.Keys == 0 {
			return err
		}
		// Counters of deletions prove nothing, since nobody knows how old the deleted keys were. The planner's
		// statistics do.
		vanished, err = postgres.Vanished(ctx, i.q, i.table, sample.Oldest, shortest)
		if err != nil {
			return err
		}
		if vanished < vanishedShare {
			break
		}
	}
	if vanished >= vanishedShare {
		i.report.find("deleted-early", critical,
			fmt.Sprintf("Keys are deleted before their time: of the keys that the table's statistics saw, %.0f %% are gone, though each is kept for %.3g days at least. "+
				"A redelivery of these events takes effect again.", 100*vanished, shortest.Hours()/24),
			"Look for whatever else deletes from the table: a job with a shorter retention, a process with another Config, TRUNCATE, a backup that was restored. "+
				"If it was on purpose, ANALYZE the table.")
	}
	i.overdue(sample)
	return nil
}

func (i *inspection) overdue(sample postgres.Sample) {
	i.report.Keys, i.report.Oldest = sample.Keys, sample.Oldest
	var worst postgres.Source
	for _, source := range sample.Sources {
		i.report.Overdue += source.Overdue
		if source.Overdue > worst.Overdue {
			worst = source
		}
	}
	if i.report.Overdue > 0 {
		i.report.find("overdue-keys", warning,
			fmt.Sprintf("Keys that are overdue: %s of %s, most of them of the source %q. Sweeps have stalled, or do not keep up, or a foreign key refers to these keys.",
				grouped(i.report.Overdue), grouped(sample.Keys), worst.Name),
			"Let each process run a Sweeper (Sweeper.Run), or a job the command idempotency sweep. If they do, look for their errors in the log, and "+
				"lower SweeperConfig.Pause if they never catch up.")
	}
}

// grouped writes a number with commas.
func grouped(n int64) string {
	text := strconv.FormatInt(n, 10)
	for at := len(text) - 3; at > 0; at -= 3 {
		text = text[:at] + "," + text[at:]
	}
	return text
}

func (i *inspection) numbers(ctx context.Context) (err error) {
	if i.report.Numbers, err = postgres.ReadNumbers(ctx, i.q, i.table); err != nil {
		return err
	}
	i.report.Sessions, err = postgres.Sessions(ctx, i.q, i.table)
	return err
}
