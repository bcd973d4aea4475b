package main

import (
	"bytes"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/pflag"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

// parseFlags returns the error that the user would see for the flags of a command, without running it.
func parseFlags(t *testing.T, path string, args ...string) error {
	t.Helper()
	command, _, err := newSilentRoot().Find(strings.Fields(path)[1:])
	if err != nil {
		t.Fatal(err)
	}
	if err := command.ParseFlags(args); err != nil {
		return command.FlagErrorFunc()(command, err)
	}
	return nil
}

// forEachFlag calls test for each flag of each command, including inherited flags. all has the flags of that command.
func forEachFlag(t *testing.T, test func(path string, flag *pflag.Flag, all []*pflag.Flag)) {
	t.Helper()
	for _, command := range visibleCommands(newSilentRoot()) {
		var all []*pflag.Flag
		collect := func(flag *pflag.Flag) { all = append(all, flag) }
		command.LocalFlags().VisitAll(collect)
		command.InheritedFlags().VisitAll(collect)
		for _, flag := range all {
			test(command.CommandPath(), flag, all)
		}
	}
}

func wantFlagError(t *testing.T, want, path string, args ...string) {
	t.Helper()
	if err := parseFlags(t, path, args...); err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("%s %q: got the error %v, want %q", path, args, err, want)
	}
}

func TestEveryFlagRejectsAnEmptyValue(t *testing.T) {
	t.Parallel()
	forEachFlag(t, func(path string, flag *pflag.Flag, _ []*pflag.Flag) {
		for _, blank := range words("", " ", "\r") {
			wantFlagError(t, "--"+flag.Name+": the value is empty", path, "--"+flag.Name+"="+blank)
		}
	})
}

// The shell drops an unquoted variable that is not set, so the next word takes the place of the value.
func TestNoFlagTakesAnotherAsItsValue(t *testing.T) {
	t.Parallel()
	forEachFlag(t, func(path string, flag *pflag.Flag, all []*pflag.Flag) {
		if flag.Value.Type() == "bool" {
			return
		}
		name := "--" + flag.Name
		wantFlagError(t, "needs an argument", path, name)
		following := words("--")
		for _, next := range all {
			following = append(following, "--"+next.Name, "--"+next.Name+"=1")
			if next.Shorthand != "" {
				following = append(following, "-"+next.Shorthand)
			}
		}
		for _, next := range following {
			wantFlagError(t, name+": the value is missing", path, name, next)
		}
	})
}

func TestNoFlagIgnoresOneOfTwoValues(t *testing.T) {
	t.Parallel()
	pairs := [][2]string{{"11d", "22d"}, {"11", "22"}, {"true", "false"}, {"shop=11d", "shop=22d"}}
	forEachFlag(t, func(path string, flag *pflag.Flag, _ []*pflag.Flag) {
		if flag.Name == "header" { // Each value applies.
			return
		}
		prefix := "--" + flag.Name + "="
		valid := slices.IndexFunc(pairs, func(pair [2]string) bool { return parseFlags(t, path, prefix+pair[0]) == nil })
		if valid < 0 {
			t.Fatalf("%s %s: add two values of this flag to the test", path, prefix)
		}
		first := prefix + pairs[valid][0]
		second := prefix + pairs[valid][1]
		wantFlagError(t, "only one", path, first, second)
		if err := parseFlags(t, path, first, first); err != nil {
			t.Errorf("%s with %s twice: %v", path, first, err)
		}
	})
}

func TestRepeatedFlagIsNotQuoted(t *testing.T) {
	t.Parallel()
	err := parseFlags(t, "idempotency deliver", "--secret", "whsec_1", "--secret", "whsec_2")
	if err == nil || strings.Contains(err.Error(), "whsec") {
		t.Errorf("got %v, want an error without the secrets", err)
	}
}

func TestSourceRetentionsAreRepeatable(t *testing.T) {
	t.Parallel()
	for _, name := range words("doctor", "serve", "show", "sweep") {
		path := "idempotency " + name
		if err := parseFlags(t, path, "--source", "shop=11d", "--source", "stripe=22d"); err != nil {
			t.Errorf("%s: %v", path, err)
		}
		wantFlagError(t, "the source is empty", path, "--source", "=11d")
		wantFlagError(t, "only one", path, "--source", "shop=11d/3d", "--source", "shop=11d")
	}
}

func TestEveryCommandRejectsAnEmptyArgument(t *testing.T) {
	t.Parallel()
	for _, command := range visibleCommands(newSilentRoot())[1:] {
		for _, args := range [][]string{{""}, {" "}, {"", "x"}, {"x", ""}} {
			if command.ValidateArgs(args) == nil {
				t.Errorf("%s accepts the arguments %q", command.CommandPath(), args)
			}
		}
	}
}

func TestNoCommandIgnoresAnExtraArgument(t *testing.T) {
	t.Parallel()
	for _, command := range visibleCommands(newSilentRoot())[1:] {
		if takesManyIDs := command.Name() == "settle"; takesManyIDs {
			continue
		}
		if args := words("shop", "a", "shop", "b"); command.ValidateArgs(args) == nil {
			t.Errorf("%s accepts the arguments %q", command.CommandPath(), args)
		}
	}
}

func TestMissingCommandFails(t *testing.T) {
	t.Parallel()
	for _, args := range [][]string{{}, {""}, {"completion"}, {"completion", ""}, {"migrate"}, {"migrate", ""}} {
		var out bytes.Buffer
		if status := run(t.Context(), args, &out, &out); status != exitFailed {
			t.Errorf("%q: got status %d, want 1", args, status)
		}
	}
}

// Each line is run with each of its variables unset, both with and without quotes.
func TestUnsetVariableChangesNothing(t *testing.T) {
	t.Parallel()
	lines := []string{
		"forget $shop $evt_processed --yes --table $idempotency_keys",
		"retain --source $shop --retention $1h --yes --table $idempotency_keys",
		"sweep --retention $1h --yes --table $idempotency_keys",
		"migrate down --table $idempotency_keys --version-table $idempotency_goose_version --yes",
		"migrate --table $idempotency_keys $down --yes",
	}
	for _, name := range words("retry", "cancel", "discard") {
		lines = append(lines,
			name+" --source $shop $evt --yes",
			name+" --yes --source $shop $evt",
			name+" shop $evt --yes",
			name+" --source $shop --all --yes",
			name+" --source shop --error $e --ordering-key $k --since $9000d --until $1s --yes",
			name+" --all --table $idempotency_keys --dry-run --yes",
		)
	}
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		seedEveryState(t, dsn)
		state := func() string {
			return captureStreams(t, dsn, "list", "--failed", "--json").stdout + captureStreams(t, dsn, "show", "evt_processed", "--json").stdout +
				captureStreams(t, dsn, "show", "evt_waiting", "--json").stdout
		}
		before := state()
		for _, line := range lines {
			for _, args := range withAVariableUnset(line) {
				if got := captureStreams(t, dsn, args...); got.status == 0 {
					t.Errorf("%q: got %+v, want a failure", args, got)
				}
			}
		}
		if after := state(); after != before {
			t.Errorf("got %s, want it unchanged: %s", after, before)
		}
	})
}

// withAVariableUnset returns what a shell makes of a line if one of its variables is not set. The value of $name is "name".
func withAVariableUnset(line string) [][]string {
	expanded := strings.Fields(strings.ReplaceAll(line, "$", ""))
	var variants [][]string
	for i, word := range strings.Fields(line) {
		if strings.HasPrefix(word, "$") {
			quoted := slices.Replace(slices.Clone(expanded), i, i+1, "")
			unquoted := slices.Delete(slices.Clone(expanded), i, i+1)
			variants = append(variants, quoted, unquoted)
		}
	}
	return variants
}

func TestWholeSourceNeedsAllOrAConfirmation(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.deliver("shop", "bug", "a", "b")
		i.deliver("stripe", "bug", "other")
		runSteps(t, i.dsn, []step{
			{args: "discard --source shop --yes", status: exitFailed, want: "no event ID|add --all"},
			{args: "discard --source shop --yes --dry-run", want: "would discard 2 dead letters"},
			{args: "discard --source shop", status: exitFailed, want: "deletes 2 dead letters"},
			{args: "retry --source shop --all --yes", want: "Retried 2 dead letters"},
			{args: "cancel --source shop --all --yes", want: "Cancelled 2 messages"},
		})
		if out, err := i.runAndReply("discard --source shop", func() string { return "y" }); err != nil {
			t.Errorf("got %v\n%s", err, out)
		}
		i.assertState(incidentState{dead: 1})
	})
}

func TestSourceIsNeverTakenForAnID(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.deliver("shop", "bug", "a")
		i.deliver("stripe", "bug", "shop")
		for _, name := range words("retry", "cancel", "discard") {
			runSteps(t, i.dsn, []step{{args: name + " shop --yes", status: exitFailed, want: `"shop" is a source`}})
		}
		i.assertState(incidentState{dead: 2})
		runSteps(t, i.dsn, []step{{args: "discard stripe shop --yes", want: "Discarded 1 dead letter"}})
	})
}

// This test sets the environment, so it is not parallel.
func TestTableFromTheEnvironment(t *testing.T) {
	dsn := testdb.Of(t).DSN(t)
	testsql.Exec(t, dsn, testsql.InsertFailures(t,
		testsql.Failure{Source: "shop", EventID: "twice", Last: longAgo, Reason: "timeout"},
		testsql.Failure{Source: "stripe", EventID: "twice", Last: longAgo, Reason: "timeout"},
	))
	t.Setenv("IDEMPOTENCY_TABLE", "event_keys")
	runSteps(t, dsn, []step{
		{args: "migrate sql", want: "event_keys"},
		{args: "migrate up", want: "event_keys is up to date"},
		{args: "doctor --json", want: `"table": "event_keys"`},
		{args: "discard twice --yes", status: exitFailed, want: "not found"},
		{args: "discard twice --yes --table idempotency_keys", status: exitFailed, want: "idempotency discard --table idempotency_keys shop twice"},
	})
	for _, invalid := range words("", "a;b") {
		t.Setenv("IDEMPOTENCY_TABLE", invalid)
		runSteps(t, dsn, []step{
			{args: "migrate down --yes", status: exitFailed, want: "IDEMPOTENCY_TABLE"},
			{args: "migrate validate --strict --table idempotency_keys"},
		})
	}
	outputOf(t, "idempotency version")
}

func TestMissingDefaultTableSuggestsTheFlag(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const hint = "pass that name as --table"
		dsn := testdb.Of(t).DSN(t)
		if got := captureStreams(t, dsn, "list", "--dead"); got.status != exitFindings || strings.Contains(got.stderr, hint) {
			t.Errorf("got %+v, want no hint for a missing inbox", got)
		}
		testsql.Exec(t, dsn, "DROP TABLE idempotency_keys_failures; DROP TABLE idempotency_keys")
		for _, line := range []string{
			"cancel --all", "discard --all", "doctor", "forget shop 1", "list", "list --failed", "list --pending", "migrate validate",
			"retain --source shop --retention 9d", "retry --all", "show 1", "stats", "sweep", "sweep --watch",
		} {
			runSteps(t, dsn, []step{{args: line, status: exitFindings, want: hint}})
			if got := captureStreams(t, dsn, strings.Fields(line+" --table missing")...); strings.Contains(got.stderr, hint) {
				t.Errorf("%s: got %+v, want no hint for a table that was named", line, got)
			}
		}
	})
}
