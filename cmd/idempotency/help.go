package main

import (
	"fmt"
	"strings"

	"github.com/spf13/cobra"
)

// helpWidth is the maximum number of columns in a line of help.
const helpWidth = 80

// layOutHelp makes each command's help start with the first paragraph of its description and its examples, and fits
// cobra's own text into helpWidth.
func layOutHelp(root *cobra.Command) {
	const flagsSection = "{{if .HasAvailableLocalFlags}}"
	replacer := strings.NewReplacer(
		flagsSection, "{{with .Annotations.details}}\n\n{{.}}{{end}}"+flagsSection,
		".FlagUsages ", fmt.Sprintf(".FlagUsagesWrapped %d ", helpWidth),
		"{{rpad .CommandPath .CommandPathPadding}}", "idempotency help {{rpad .Name .NamePadding}} ",
		"for more information about a command.", "for help on a command.",
	)
	root.SetUsageTemplate(replacer.Replace(root.UsageTemplate()))
	separateDetails(root)
}

// separateDetails moves all but the first paragraph of a description to the annotation that follows the examples.
func separateDetails(command *cobra.Command) {
	if command.HasExample() {
		summary, details, _ := strings.Cut(command.Long, "\n\n")
		command.Long = summary
		command.Annotations = map[string]string{"details": details}
	}
	for _, subcommand := range command.Commands() {
		separateDetails(subcommand)
	}
}

// helpTopics returns the pages of "idempotency help TOPIC", which apply to several commands. Cobra also prints one for
// "idempotency TOPIC", with exit code 0, so a topic's name must not look like a command.
func helpTopics() []*cobra.Command {
	return []*cobra.Command{
		{Use: "connections", Short: "DSNs, timeouts and SQLite files", Long: connectionsHelp},
		{Use: "filters", Short: "Selecting events by source, key, time and error", Long: filtersHelp},
		{Use: "json", Short: "The output of --json", Long: jsonHelp},
		{Use: "limits", Short: "Limits of searches, counts and inputs", Long: limitsHelp},
	}
}

const connectionsHelp = `Commands read the database from --dsn or, without that flag, from ` + dsnEnv + `.
You can use the DSN that you pass to GORM or goose. Errors omit its password.

  PostgreSQL      postgres://user:password@host:5432/shop
                  host=db user=app dbname=shop
  MySQL, MariaDB  mysql://user:password@host:3306/shop
                  user:password@tcp(host:3306)/shop
  SQLite          shop.db, sqlite:shop.db or sqlite:///var/lib/shop.db
                  file:shop.db?_journal_mode=WAL

Connecting times out after 5 seconds, unless the DSN sets connect_timeout
(PostgreSQL) or timeout (MySQL). Once a MySQL server has accepted the
connection, it has a minute to respond.

SQLite files:
  Run the CLI as the application's user, because SQLite creates -wal, -shm and
  -journal files next to the database. To read a read-only copy in WAL mode, add
  ?immutable=1. In-memory and encrypted databases cannot be opened.

  For a file without an extension such as .db or .sqlite, write ./shop or
  sqlite:shop. Only "migrate up --create" and "demo" create a missing file.

  Commands that only read open the file read-only, and in WAL mode do not wait
  for the application's writer. Otherwise a command waits up to 10 seconds, or a
  minute with ?_busy_timeout=60000.

  Foreign keys are enforced, including ON DELETE CASCADE, unless the DSN has
  _foreign_keys=off or _pragma=foreign_keys(0). The CLI also honors mode=ro,
  query_only and vfs. It ignores all other parameters, and never changes the
  journal mode.`

const filtersHelp = `list, retry, cancel and discard select events with --source, --ordering-key,
--since, --until and --error. An event must match every flag that you pass.

  idempotency list --dead --since yesterday
  idempotency retry --source shop --error "order <id>: status 503" --dry-run

Times:
  TIME is a duration before now (90m, 7d), a date (2026-12-24), a timestamp
  (2026-12-24T10:00:00+01:00, "2026-12-24 09:00"), today or yesterday. Times
  without a zone are in UTC, as is the output. Both bounds are inclusive:
  --until 2026-12-24 includes that whole day.

Errors:
  --error searches the last error, in any case, and ignores its stack trace.

  The commands count events by reason, which is the first line of the error.
  Reasons that differ only in IDs, numbers or addresses are one group, whose
  text you can pass to --error, as above. Status codes are kept apart.

Ordering keys:
  --ordering-key selects the pending messages and dead letters of one entity.
  It takes one key, which must match exactly. Without --source, it matches in
  every source. An ID never selects the messages of an ordering key.

  A processed message no longer has its ordering key: search for its ID.

Changing events:
  retry, cancel and discard take these flags, --all, or one event as for "show".
  They change nothing if you select nothing, or if an ID may match several
  events. To select a whole source with --yes, also pass --all.

  They print the count, the most frequent errors, any ordering key and any
  period in UTC, and ask for confirmation.

  --dry-run stops before the question, and --yes skips it. retry and discard
  omit the events that fail after the count. cancel omits those that arrive
  after it and, with --error, those that fail after it.

  If more dead letters or failures match when you confirm than were counted,
  nothing is changed. cancel stops at the number that you have confirmed.

  They work in small transactions. After Ctrl-C or an error, they report what
  they have done, and you can run them again.`

const jsonHelp = `Most commands accept --json. Results go to standard output, and notes and
suggested commands to standard error. Non-ASCII characters are escaped. A field
that does not apply is null, as is one from a table that cannot be read.

  idempotency show stripe evt_1Nv0FGQ9RKHgCVdK --payload --json |
    jq -r '.messages[0].payload.raw' | base64 -d > event.json

show and forget print an object for each event:
  source, event_id, claimed_at, completed_at, digest
  state            processed, in_flight, failed, pending or dead_letter
  settled_at       when it was settled; its state is then processed
  swept_after      the expiry time
  answer           the stored response: status, header, bytes, json, raw
  holder           the connection that holds an in-flight key
  payload_matches  the result of --body
  failure          times, first_at, last_at and the latest reason; for an inbox
                   message, first_at is when it was received
  messages         each with state, received_at, attempts, running, failed_at,
                   last_error, next_attempt_at, needs_force, ordering_key, held
                   and payload; in show, also any waits_for and holds_back

  With --payload, a payload has url, provider_id, header, bytes, json and raw.
  raw is the body in base64.

list prints an array of objects with source, event_id and:
  claimed_at, answer       for processed events
  state, failure, message  for unprocessed events, as in show

retry, cancel and discard print an object once their count is complete, even if
the exit code is not 0:
  dry_run              whether --dry-run was set
  interrupted, failed  why the exit code is not 0
  errors               the most frequent, each with error, count and sources
  matched              retry: dead_letters, waiting_messages, and
                         running_messages if there are any
                       cancel: pending_messages
                       discard: dead_letters, failures
  retried, cancelled   what has changed, with the fields of matched
    or discarded
  skipped_expired      retry: the messages that need --force
  without_payload      retry: the matching failures outside the inbox
  spread_seconds       retry: the time until the last message is due
  remaining            cancel: the matches that are still pending
  running              cancel: source and event_id of up to 100 running matches

settle prints an array of objects with source, event_id and:
  settled     whether this command has stored the event's key
  claimed_at  when the key was stored, by this command or earlier
  error       why the event has no key

sweep prints deleted, batches, seconds, caught_up, busy, interrupted and failed.
With --dry-run, overdue counts the keys that it would delete, and held_back the
expired keys that a minimum age keeps.

The main fields of doctor are healthy, keys, overdue_keys and:
  findings  each with check, severity, message and remedy
  skipped   the checks that could not run, each with check and reason

doctor and stats also print backlog. Its failures_table and inbox_table have a
state: readable, absent or unreadable. Each of its sources has source and:
  unresolved_failures         unprocessed events that failed outside the inbox
  pending_messages            messages that are running, due or awaiting a retry
  retrying_messages           pending messages that have failed before
  dead_letters                messages that are no longer retried
  oldest_failure_seconds      time since the oldest failure's first delivery
  oldest_pending_seconds      time since the oldest pending message's receipt
  oldest_dead_letter_seconds  time since the oldest dead letter's last attempt
  inbox_lag_seconds           longest wait of a due message for a worker
  capped                      present if the inbox's figures are lower bounds`

const limitsHelp = `Searches and counts read a limited number of rows, so that they stay quick on
large tables. They report where they stopped. To search further, add --since:

  idempotency list 1Nv0FGQ9 --since 30d

Processed events:
  show searches all keys for a stored ID, and for the provider's ID of a GitHub
  or Slack event. list does so for a prefix that at most 5,000 keys have.

  Text from the middle of an ID, including an Idempotency-Key, is found only in
  recent keys. On MySQL and SQLite, those are the newest 100,000, or all keys of
  a source that has at most 5,000, and a search fails after 10 seconds.

  On PostgreSQL, a search of old times can take seconds once millions of keys
  have been swept. See docs/reference/recipes.md#rebuilding-the-brin-index.

  A lookup without a source covers the first 1,000 sources.

Unprocessed events:
  An in-flight event is found only by show, with its exact stored ID. MySQL
  reports it only on the same node, and not which connection holds it. SQLite
  does not report it.

  A search of dead letters by --error or by part of an ID stops after 10,000
  that do not match. Failures are always searched in full.

  list counts the reasons of the newest 10,000 events, and "list --pending"
  reads the 10,000 that are due first, unless --limit is higher. It also reads
  as many failing messages, whenever they are due, or reports that it could not.
  With --ordering-key, these limits apply to the messages of that key.

  With a million messages, list and stats can take several seconds until
  autovacuum has run, especially on Citus.

Counts:
  stats, doctor and the web UI count about 100,000 messages exactly. Beyond
  that, they count at most 1,000 for each remaining source and state. A count
  that ends in "+" is a lower bound.

  On PostgreSQL, stats reads at most about 128 MiB of keys. For a larger table
  their counts are estimates, and a source with few keys may be missing. On
  MySQL and SQLite it counts every key, so it takes longer as the table grows.

  Sizes can be estimates. stats omits the size (0 in JSON) if a SQLite file is
  over 128 MiB and not in WAL mode, because measuring it would block writers.

Inputs:
  The payload of --body is limited to 256 MiB, from a file or standard input.
  So is the total of the distinct responses that deliver receives.

  deliver needs about six times the payload's size in memory, so 300 MiB for a
  payload of 50 MiB. It can need much more for Twilio, and for JSON with much
  HTML or very many top-level fields.

  "demo --payloads" accepts 1 MiB per file, and 256 MiB in total.

  "migrate export" reads 64 KiB at a time, so your migrations may have any size.`
