//go:build exhaustive

package main

import (
	"bytes"
	"context"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// interruptingContext cancels itself when it is consulted after a condition has become true.
type interruptingContext struct {
	context.Context

	cancel    context.CancelFunc
	condition func() bool
}

func (c interruptingContext) Done() <-chan struct{} {
	if c.Err() == nil && c.condition() {
		c.cancel()
	}
	return c.Context.Done()
}

func TestInterruptedChangeCanBeRunAgain(t *testing.T) {
	t.Parallel()
	const total = store.MaxBatchSize + 10
	forRetryAndDiscard(t, func(i *incident, command string) {
		i.addDeadLetters(total)
		const deadLetters = "idempotency_keys_inbox WHERE run_at IS NULL"
		ctx, cancel := context.WithCancel(i.t.Context())
		defer cancel()
		afterFirstBatch := interruptingContext{Context: ctx, cancel: cancel, condition: func() bool { return i.count(deadLetters) < total }}
		var out bytes.Buffer
		status := run(afterFirstBatch, words(command, "--all", "--yes", "--dsn", i.dsn), &out, &out)
		left := i.count(deadLetters)
		if status != exitInterrupted || left == 0 || left == total {
			i.t.Fatalf("%s: got status %d and %d dead letters, want 130 and a part of them\n%s", command, status, left, &out)
		}
		report := words("interrupted", quantity(int64(total-left), "dead letter"), "run the command again")
		lookupCase{args: words(command), want: report}.checkOutput(i.t, out.String())

		i.run(lookupCase{args: words(command, "--all", "--yes"), want: words("Found " + quantity(int64(left), "dead letter"))})
		i.assertState(map[string]incidentState{"retry": {pending: total}, "discard": {}}[command])
	})
}

func TestInvalidSelectionChangesNothing(t *testing.T) {
	t.Parallel()
	forRetryAndDiscard(t, func(i *incident, command string) {
		i.deliver("shop", "bug", "evt_1", "both")
		i.deliver("stripe", "bug", "both")
		i.deliver("github", "bug", "guid 1", "guid 2")
		i.addFailure("shop", "direct", "timeout")
		for _, c := range []struct{ args, want []string }{
			{nil, words("requires an event", "--all")},
			{words("--all=false"), words("requires an event")},
			{words("--source", "", "--all"), words("--source", "the value is empty")},
			{words("--source", "shop", "--error", " "), words("--error", "the value is empty")},
			{words("--source", "shop", "--since", ""), words("--since", "the value is empty")},
			{words("--source", "shop", "--until="), words("--until", "the value is empty")},
			{words("--source", "shop", "--source", "stripe"), words("only one value")},
			{words("--error", "--dry-run"), words("--error", "the value is missing")},
			{words("--error", "-y"), words("--error", "the value is missing")},
			{words("shop", ""), words("the event ID is empty")},
			{words("", "evt_1"), words("the source is empty")},
			{words("shop"), words(`"shop" is a source`, "--source")},
			{words("evt_1", "--all"), words("an event or a selection")},
			{words("--error", "bug", "report"), words(`both "report" and a selection`, "quote a value")},
			{words("github", "guid", "1"), words("quote an ID")},
			{words("--since", "1h", "--until", "2h"), words("must be later than --since")},
			{words("--since", "2999-01-01"), words("is in the future")},
			{words("--source", "Shop", "--all"), words(`unknown source "Shop"`, `Did you mean "shop"?`)},
			{words("--source", "shop", "--error", "%"), words("there are no dead letters", `"shop" and an error that contains "%"`)},
			{words("evt_404"), words(`event "evt_404" was not found`, "A discarded event leaves no record")},
			{words("evt"), words("was not found")},
			{words("both"), words(command+" shop both\n", command+" stripe both\n", "matches several events")},
			{words("github", "guid"), words(command+" github 'guid ", command+" github 'guid ", "matches several events")},
		} {
			i.run(lookupCase{args: append(words(command, "--yes"), c.args...), status: exitFailed, want: c.want})
		}
		i.run(
			lookupCase{args: words(command, "--all"), status: exitFailed, want: words("Found 5 dead letters", "rerun with --yes")},
			lookupCase{args: words(command, "--all", "--yes", "--dry-run"), want: words("Found 5 dead letters", "Nothing was changed")},
			lookupCase{args: words(command, "--all", "--yes", "--table", "other"), status: exitFindings, want: words("other")},
		)
		i.assertState(incidentState{dead: 5, failures: 1})
	})
}
