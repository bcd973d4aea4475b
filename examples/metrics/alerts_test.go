package main

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/backlogtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

// alert is a firing alert. Its source and check are empty if it has no such label.
type alert struct{ name, source, check string }

// incident is a state of the database, and the alerts that fire if it lasts.
type incident struct {
	prepare func(t *testing.T) (dsn string)
	needs   []testdb.Capability
	want    []alert
}

func withInbox(change func(d backlogtest.Database)) func(*testing.T) string {
	return func(t *testing.T) string {
		d := backlogtest.New(t)
		change(d)
		return d.DSN
	}
}

// oddSource needs escaping in a label.
const oddSource = `a "b" \ é`

var incidents = map[string]incident{
	"no inbox table": {prepare: func(t *testing.T) string { return backlogtest.WithoutInbox(t).DSN }},
	"an empty inbox": {prepare: withInbox(func(backlogtest.Database) {})},
	"recent failures and retries": {
		prepare: withInbox(func(d backlogtest.Database) {
			d.AddFailures("stripe", 5, 10*time.Minute)
			d.AddRetrying("github", 5, 10*time.Minute)
			d.AddDue("github", 5, 0)
		}),
	},
	"dead letters": {
		prepare: withInbox(func(d backlogtest.Database) {
			d.AddDeadLetters("github", 3, 0)
			d.AddDeadLetters(oddSource, 1, 0)
		}),
		want: []alert{{name: "IdempotencyDeadLetters", source: "github"}, {name: "IdempotencyDeadLetters", source: oddSource}},
	},
	"no worker": {
		prepare: withInbox(func(d backlogtest.Database) {
			d.AddDue("github", 1, 6*time.Minute)
			d.AddDue("shopify", 1, 2*time.Hour)
			d.AddRetrying("stripe", 1, 0)
		}),
		want: []alert{{name: "IdempotencyInboxStalled", source: "github"}, {name: "IdempotencyInboxStalled", source: "shopify"}},
	},
	"a message keeps failing": {
		prepare: withInbox(func(d backlogtest.Database) { d.AddRetrying("github", 1, 61*time.Minute) }),
		want:    []alert{{name: "IdempotencyMessageKeepsFailing", source: "github"}},
	},
	"the provider has given up": {
		prepare: func(t *testing.T) string {
			d := backlogtest.WithoutInbox(t)
			d.AddFailures("stripe", 30, 61*time.Minute)
			return d.DSN
		},
		want: []alert{{name: "IdempotencyUnresolvedFailures", source: "stripe"}},
	},
	"a failure is a finding of doctor too": {
		prepare: withInbox(func(d backlogtest.Database) { d.AddFailures("stripe", 1, 2*day) }),
		want:    []alert{{name: "IdempotencyUnresolvedFailures", source: "stripe"}},
	},
	"no table of keys": {
		prepare: withInbox(func(d backlogtest.Database) { d.Exec("DROP TABLE idempotency_keys") }),
		want: []alert{
			{name: "IdempotencyCritical", check: "schema"},
			{name: "IdempotencyFailuresUnreadable"},
			{name: "IdempotencyOldestKeyUnreadable", source: "stripe"},
		},
	},
	"a new source": {prepare: withInbox(func(d backlogtest.Database) { d.AddKeys("stripe", day) })},
	"no sweeper": {
		prepare: func(t *testing.T) string {
			d := backlogtest.New(t)
			d.Exec(testsql.InsertKeys(t, testsql.Key{Source: "shop", EventID: "1", ClaimedAt: time.Now().AddDate(0, 0, -40), Retention: time.Hour}))
			return d.DSN
		},
		want: []alert{{name: "IdempotencyWarning", check: "overdue-keys"}},
	},
	"no failures table": {
		prepare: withInbox(func(d backlogtest.Database) { d.Exec("DROP TABLE idempotency_keys_failures") }),
		want:    []alert{{name: "IdempotencyFailuresUnreadable"}},
	},
	"the role may not read the failures": {
		prepare: func(t *testing.T) string {
			return backlogtest.New(t).DSNOfReader("idempotency_keys", "idempotency_keys_inbox")
		},
		needs: []testdb.Capability{testdb.Server},
		want:  []alert{{name: "IdempotencyFailuresUnreadable"}},
	},
	"the role may not read the inbox": {
		prepare: func(t *testing.T) string {
			return backlogtest.New(t).DSNOfReader("idempotency_keys", "idempotency_keys_failures")
		},
		needs: []testdb.Capability{testdb.Server},
		want:  []alert{{name: "IdempotencyInboxUnreadable"}},
	},
}

// Each incident fires its alerts and no others, with the metrics of ObserveTable and with those of the documented recipe.
func TestAlerts(t *testing.T) {
	t.Parallel()
	cli := buildCLI(t)
	for name, test := range incidents {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T) {
				dsn := test.prepare(t)
				exported := scrapeGauges(t, dsn)
				written := runRecipe(t, cli, dsn)
				wantAlerts(t, "ObserveTable", exported, test.want...)
				wantAlerts(t, "the recipe", written, test.want...)
			}, test.needs...)
		})
	}
}

// The other tests of this alert use made-up series. This one has the real metrics from before and after a cleanup job.
func TestAlertsAfterACleanupJob(t *testing.T) {
	t.Parallel()
	cli := buildCLI(t)
	testdb.Each(t, func(t *testing.T) {
		d := backlogtest.WithoutInbox(t)
		d.AddKeys("stripe", 29*day)
		d.AddKeys("shop", 29*day)
		exported := scrapeGauges(t, d.DSN)
		written := runRecipe(t, cli, d.DSN)

		d.Exec("DELETE FROM idempotency_keys WHERE source = 'stripe'")
		d.AddKeys("stripe", day)
		want := firingQuery(alert{name: "IdempotencyKeysDeletedEarly", source: "stripe"})
		evaluateChange(t, "ObserveTable", exported, scrapeGauges(t, d.DSN), want)
		evaluateChange(t, "the recipe", written, runRecipe(t, cli, d.DSN), want)
	})
}

func TestAlertsIfTheInspectionFails(t *testing.T) {
	t.Parallel()
	absent := alert{name: "IdempotencyMetricsAbsent"}
	testdb.Each(t, func(t *testing.T) {
		gormDB, page := openService(t, testdb.Of(t).DSN(t))
		if _, err := idempotency.Do(gormDB, "shop", "1", nil, func(*gorm.DB) error { return nil }); err != nil {
			t.Fatal(err)
		}
		pool, err := gormDB.DB()
		if err != nil {
			t.Fatal(err)
		}
		_ = pool.Close()
		wantAlerts(t, "ObserveTable", scrape(page), absent)
	})
}

// An empty file would resolve the alerts that are firing, and its recent time would hide the failure.
func TestRecipeWritesNoFileIfDoctorFails(t *testing.T) {
	t.Parallel()
	command := recipeCommand(t, buildCLI(t), filepath.Join(t.TempDir(), "missing.db"))
	if output, err := command.CombinedOutput(); err == nil {
		t.Errorf("got no error and %s, want a failure", output)
	}
	if _, err := os.Stat(filepath.Join(command.Dir, "keys.prom")); !os.IsNotExist(err) {
		t.Errorf("got %v, want keys.prom not to exist", err)
	}
}

// The clock of promtool starts at zero, and node_exporter reports the time at which each file was written.
func TestAlertsIfTheRecipeStops(t *testing.T) {
	t.Parallel()
	writtenAt := func(at time.Duration) string {
		return fmt.Sprintf("idempotency_keys 1\nnode_textfile_mtime_seconds{file=\"/var/lib/node_exporter/keys.prom\"} %.0f\n", at.Seconds())
	}
	wantAlerts(t, "a fresh file", writtenAt(evaluationTime-time.Minute))
	wantAlerts(t, "a stale file", writtenAt(0), alert{name: "IdempotencyDoctorStopped"})
}

func TestEachRuleIsLoadedTestedAndDocumented(t *testing.T) {
	t.Parallel()
	output, err := exec.Command(lookPath(t, "promtool"), "check", "config", "prometheus.yml").CombinedOutput()
	if err != nil || !strings.Contains(string(output), "Checking alerts.yml") {
		t.Fatalf("got %v and %s, want prometheus.yml to load alerts.yml", err, output)
	}
	tested := map[string]bool{"IdempotencyMetricsAbsent": true, "IdempotencyDoctorStopped": true, "IdempotencyKeysDeletedEarly": true}
	for _, test := range incidents {
		for _, fired := range test.want {
			tested[fired.name] = true
		}
	}
	want := slices.Sorted(maps.Keys(tested))
	rules := readFile(t, "alerts.yml")
	if got := sortedMatches(`alert: (\w+)`, rules); !slices.Equal(got, want) {
		t.Errorf("alerts.yml has the rules %q, but the tests fire %q", got, want)
	}

	links := sortedMatches(`runbook_url: '?https://github.com/gorm-idempotency/idempotency/blob/main/(docs/[^'\n]+)`, rules)
	if len(links) != len(want) {
		t.Errorf("got %d runbook links, want one for each of %d rules", len(links), len(want))
	}
	for _, link := range links {
		page, anchor, _ := strings.Cut(strings.Replace(link, "{{ $labels.check }}", "schema", 1), "#")
		heading := regexp.MustCompile(`(?im)^#+ ` + strings.ReplaceAll(anchor, "-", "[- ]") + `$`)
		if !heading.MatchString(readFile(t, "../../"+page)) {
			t.Errorf("%s has no heading for #%s", page, anchor)
		}
	}
}

// The panels of the backlog show each source's figures once, although two processes export them.
func TestDashboardShowsTheBacklog(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := backlogtest.New(t)
		d.AddFailures("github", 1, 8*time.Hour)
		d.AddDeadLetters("github", 3, 4*time.Hour)
		d.AddRetrying("github", 2, 9*time.Hour)
		d.AddDue("github", 5, 6*time.Hour)
		d.AddDeadLetters("not selected", 1, 0)
		want := map[string][]float64{ // Ages are in hours.
			"Dead letters":        {3},
			"Pending messages":    {7, 2},
			"Unresolved failures": {1},
			"Age of the oldest":   {4, 9, 8},
			"Inbox lag":           {6},
		}
		var queries []query
		for _, panel := range readPanels(t) {
			for i, value := range want[panel.Title] {
				expr := withVariables(panel.Targets[i].Expr, "$source", "github")
				if panel.FieldConfig.Defaults.Unit == "s" {
					expr = "round(" + expr + " / 3600)"
				}
				queries = append(queries, query{Expr: expr, Want: []sample{{Labels: `{source="github"}`, Value: value}}})
			}
			delete(want, panel.Title)
		}
		if len(want) > 0 {
			t.Errorf("the dashboard lacks the panels %v", want)
		}
		evaluate(t, "ObserveTable", scrapeGauges(t, d.DSN), queries...)
	})
}

// evaluationTime is how long a state has lasted when it is queried. It exceeds the "for" of every rule.
const evaluationTime = 20 * time.Minute

// series, query and sample are parts of promtool's format for unit tests.
type series struct {
	Name   string `json:"series"`
	Values string `json:"values"`
}

type query struct {
	Expr string   `json:"expr"`
	At   string   `json:"eval_time"`
	Want []sample `json:"exp_samples"`
}

type sample struct {
	Labels string  `json:"labels"`
	Value  float64 `json:"value"`
}

// wantAlerts checks that exactly these alerts fire, once each.
func wantAlerts(t *testing.T, origin, metrics string, want ...alert) {
	t.Helper()
	evaluate(t, origin, metrics, firingQuery(want...))
}

func firingQuery(want ...alert) query {
	firing := query{Expr: `count by (alertname, source, check) (ALERTS{alertstate="firing"})`}
	for _, a := range want {
		labels := fmt.Sprintf("alertname=%q", a.name)
		if a.source != "" {
			labels += fmt.Sprintf(", source=%q", a.source)
		}
		if a.check != "" {
			labels += fmt.Sprintf(", check=%q", a.check)
		}
		firing.Want = append(firing.Want, sample{Labels: "{" + labels + "}", Value: 1})
	}
	return firing
}

var exposedSample = regexp.MustCompile(`(?m)^(\w+)(?:\{(.*)\})? (\S+)$`)

// evaluate has promtool run alerts.yml and then the queries, as if metrics had been scraped from two Kubernetes pods
// every minute.
func evaluate(t *testing.T, origin, metrics string, queries ...query) {
	t.Helper()
	evaluateChange(t, origin, metrics, metrics, queries...)
}

// evaluateChange is evaluate for metrics that change after the first two scrapes.
func evaluateChange(t *testing.T, origin, before, after string, queries ...query) {
	t.Helper()
	earlier := make(map[string]string)
	for _, match := range exposedSample.FindAllStringSubmatch(before, -1) {
		earlier[match[1]+match[2]] = match[3]
	}
	var input []series
	for _, match := range exposedSample.FindAllStringSubmatch(after, -1) {
		first := cmp.Or(earlier[match[1]+match[2]], "_")
		for _, instance := range []string{"a", "b"} {
			input = append(input, series{
				Name:   fmt.Sprintf("%s{instance=%q,pod=%q,%s}", match[1], instance, instance, match[2]),
				Values: strings.Repeat(first+" ", 2) + strings.Repeat(match[3]+" ", int(evaluationTime.Minutes())-1),
			})
		}
	}
	for i := range queries {
		queries[i].At = evaluationTime.String()
	}
	if output, err := runPromtool(t, "alerts.yml", time.Minute, input, queries); err != nil {
		t.Errorf("with the metrics of %s: %v\n%s\n%s", origin, err, output, after)
	}
}

// runPromtool evaluates a file of rules after each sample of the input, and checks the queries.
func runPromtool(t *testing.T, ruleFile string, interval time.Duration, input []series, queries []query) ([]byte, error) {
	t.Helper()
	rules, err := filepath.Abs(ruleFile)
	if err != nil {
		t.Fatal(err)
	}
	text, _ := json.Marshal(map[string]any{ // JSON is valid YAML.
		"rule_files":          []string{rules},
		"evaluation_interval": interval.String(),
		"tests":               []any{map[string]any{"interval": interval.String(), "input_series": input, "promql_expr_test": queries}},
	})
	file := filepath.Join(t.TempDir(), "test.yml")
	if err := os.WriteFile(file, text, 0o600); err != nil {
		t.Fatal(err)
	}
	return exec.Command(lookPath(t, "promtool"), "test", "rules", file).CombinedOutput()
}

func openService(t *testing.T, dsn string) (*gorm.DB, http.Handler) {
	t.Helper()
	gormDB, page, err := instrument(func(config idempotency.Config) (*gorm.DB, error) {
		gormDB, err := gorm.Open(testdb.Of(t).Dialector(dsn), &gorm.Config{Logger: logger.Discard})
		if err != nil {
			return nil, err
		}
		return gormDB, gormDB.Use(idempotency.New(testdb.Configure(t, config)))
	})
	if err != nil {
		t.Fatal(err)
	}
	pool, err := gormDB.DB()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = pool.Close() })
	return gormDB, page
}

func scrape(page http.Handler) string {
	response := httptest.NewRecorder()
	page.ServeHTTP(response, httptest.NewRequest(http.MethodGet, "/metrics", nil))
	return response.Body.String()
}

// scrapeGauges scrapes the service until it has inspected the database, because a scrape does not wait for a slow one.
func scrapeGauges(t *testing.T, dsn string) string {
	t.Helper()
	_, page := openService(t, dsn)
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	poll := time.NewTicker(50 * time.Millisecond)
	defer poll.Stop()
	for {
		if metrics := scrape(page); strings.Contains(metrics, "idempotency_findings") {
			return metrics
		}
		select {
		case <-poll.C:
		case <-ctx.Done():
			t.Fatal("the gauges were not reported")
		}
	}
}

// buildCLI returns a directory that contains the CLI.
func buildCLI(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	if output, err := exec.Command("go", "-C", "../..", "build", "-o", dir, "./cmd/idempotency").CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, output)
	}
	return dir
}

// runRecipe runs the command in README.md, and returns the file that it writes for node_exporter.
func runRecipe(t *testing.T, cli, dsn string) string {
	t.Helper()
	command := recipeCommand(t, cli, dsn)
	if output, err := command.CombinedOutput(); err != nil {
		t.Fatalf("%s: %v\n%s", command, err, output)
	}
	return readFile(t, filepath.Join(command.Dir, "keys.prom"))
}

func recipeCommand(t *testing.T, cli, dsn string) *exec.Cmd {
	t.Helper()
	lookPath(t, "jq")
	recipe := regexp.MustCompile("(?m)^\\(idempotency doctor [^`]*").FindString(readFile(t, "README.md"))
	command := exec.Command("bash", "-eo", "pipefail", "-c", recipe)
	command.Dir = t.TempDir()
	command.Env = append(os.Environ(), "PATH="+cli+string(os.PathListSeparator)+os.Getenv("PATH"), "DATABASE_URL="+dsn)
	return command
}

func lookPath(t *testing.T, program string) string {
	t.Helper()
	path, err := exec.LookPath(program)
	if err != nil {
		t.Fatalf("%v: install it, or use .ci/run examples, which does", err)
	}
	return path
}

func readFile(t *testing.T, name string) string {
	t.Helper()
	text, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

func sortedMatches(pattern, text string) []string {
	var found []string
	for _, match := range regexp.MustCompile(pattern).FindAllStringSubmatch(text, -1) {
		found = append(found, match[1])
	}
	slices.Sort(found)
	return found
}
