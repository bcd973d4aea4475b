package main

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"
)

const (
	production = `job="shop",namespace="production"`
	staging    = `job="shop",namespace="staging"`
)

// pod adds the labels that a deploy changes, under the Prometheus Helm chart and OpenTelemetry's exporter.
func pod(labels string, release int) string {
	for _, name := range []string{
		"instance", "pod", "node", "pod_template_hash", "controller_revision_hash", "helm_sh_chart",
		"app_kubernetes_io_version", "otel_scope_version", "service_version",
	} {
		labels += fmt.Sprintf(`,%s="%d"`, name, release)
	}
	return labels
}

// gauge is a constant series. Its labels, if any, end with a comma.
type gauge struct{ name, labels, value string }

// condition has the gauges of a process for which a rule fires, and of one for which it does not.
type condition struct {
	labels           string // Those of the alert, like a gauge's.
	failing, healthy []gauge
}

const stripe = `source="stripe",`

func threshold(name, labels, failing, healthy string) condition {
	return condition{labels: labels, failing: []gauge{{name, labels, failing}}, healthy: []gauge{{name, labels, healthy}}}
}

// IdempotencyKeysDeletedEarly and IdempotencyMetricsAbsent depend on the past, and have their own tests.
var conditions = map[string]condition{
	"IdempotencyDeadLetters":        threshold("idempotency_dead_letters", stripe, "1", "0"),
	"IdempotencyInboxStalled":       threshold("idempotency_inbox_lag_seconds", stripe, "600", "0"),
	"IdempotencyUnresolvedFailures": threshold("idempotency_oldest_failure_seconds", stripe, "7200", "0"),
	"IdempotencyCritical":           threshold("idempotency_findings", `check="schema",`, "1", "0"),
	"IdempotencyWarning":            threshold("idempotency_findings", `check="overdue-keys",`, "1", "0"),
	"IdempotencyInboxUnreadable":    threshold("idempotency_inbox_readable", "", "0", "1"),
	"IdempotencyFailuresUnreadable": threshold("idempotency_failures_readable", "", "0", "1"),
	"IdempotencyDoctorStopped":      threshold("node_textfile_mtime_seconds", `file="keys.prom",`, "0", "1200"),
	"IdempotencyMessageKeepsFailing": {
		labels:  stripe,
		failing: []gauge{{"idempotency_oldest_pending_seconds", stripe, "7200"}, {"idempotency_retrying_messages", stripe, "1"}},
		healthy: []gauge{{"idempotency_oldest_pending_seconds", stripe, "7200"}, {"idempotency_retrying_messages", stripe, "0"}},
	},
	"IdempotencyOldestKeyUnreadable": {
		labels:  stripe,
		failing: []gauge{{"idempotency_retry_horizon_seconds", stripe, "259200"}},
		healthy: []gauge{{"idempotency_retry_horizon_seconds", stripe, "259200"}, {"idempotency_oldest_key_seconds", stripe, "2592000"}},
	},
}

// Each rule fires once, for the database that fails. Its "for" continues across a deploy two minutes before the query.
func TestAlertsSurviveADeployAndTellDatabasesApart(t *testing.T) {
	t.Parallel()
	const deploy = evaluationTime - 2*time.Minute
	tests := map[string]struct{ failing, healthy, want, rules string }{
		"by namespace": {production, staging, production, "alerts.yml"},
		"by job":       {`job="shop"`, `job="staging"`, `job="shop"`, "alerts.yml"},
		"by database":  {`database="eu"`, `database="us"`, `database="eu"`, "alerts.yml"},

		"by an added label":   {`tenant="eu"`, `tenant="us"`, `tenant="eu"`, rulesWith(t, "tenant")},
		"by an unknown label": {production + `,shard="1"`, production + `,shard="2"`, production + `,shard="1"`, "alerts.yml"},
		"by no label":         {production, production, production, "alerts.yml"},
	}
	for rule, c := range conditions {
		for name, test := range tests {
			t.Run(rule+"/"+name, func(t *testing.T) {
				t.Parallel()
				gauges := append(slices.Clone(c.healthy), inspected)
				input := slices.Concat(
					exported(pod(test.failing, 1), 0, evaluationTime, c.failing...),
					exported(pod(test.failing, 2), deploy, evaluationTime, c.failing...),
					exported(pod(test.healthy, 4), 0, evaluationTime, gauges...),
				)
				afterTheDeploy := evaluationTime + time.Minute
				input = append(input, exported(pod(test.failing, 3), afterTheDeploy, afterTheDeploy, c.failing...)...)
				want := fmt.Sprintf("alertname=%q,%s%s", rule, c.labels, test.want)
				queries := []query{firingAt(evaluationTime, want), firingAt(afterTheDeploy, want)}
				if output, err := runPromtool(t, test.rules, time.Minute, input, queries); err != nil {
					t.Errorf("%v\n%s", err, output)
				}
			})
		}
	}
}

var (
	inspected = gauge{"idempotency_findings", `check="none",`, "0"}
	scraped   = gauge{"up", "", "1"}
)

// A database reports for two minutes, while staging continues to report.
func TestAlertForAbsentMetricsIsNotHiddenByStaging(t *testing.T) {
	t.Parallel()
	const stop = 2 * time.Minute
	const absent = `alertname="IdempotencyMetricsAbsent",`
	const otherDatabase = staging + `,database="eu"`
	tests := map[string]struct {
		rules string
		input []series
		want  []string
	}{
		"the inspections fail": {
			input: slices.Concat(exported(pod(production, 1), 0, stop, inspected), exported(pod(production, 2), 0, evaluationTime, scraped)),
			want:  []string{absent + production},
		},
		"the recipe's exporter is down": {
			input: slices.Concat(
				exported(production, 0, stop, gauge{"idempotency_keys", "", "1"}),
				exported(production, 0, evaluationTime, gauge{"up", "", "0"}),
			),
			want: []string{absent + production},
		},
		"the inspections of a second database fail": {
			input: exported(otherDatabase, 0, stop, inspected),
			want:  []string{absent + otherDatabase},
		},
		"a database that only the user's own attribute identifies": {
			rules: rulesWith(t, "tenant"),
			input: exported(staging+`,tenant="eu"`, 0, stop, inspected),
			want:  []string{absent + staging + `,tenant="eu"`},
		},
		"a deploy": {
			input: slices.Concat(
				exported(pod(production, 1), 0, stop, inspected, scraped),
				exported(pod(production, 2), stop, evaluationTime, inspected, scraped),
			),
		},
		"a database whose label app is not on its target": {
			input: exported(staging+`,app="orders"`, 0, stop, inspected),
			want:  []string{absent + staging + `,app="orders"`},
		},
		"the namespace is removed": {input: exported(pod(production, 1), 0, stop, inspected, scraped)},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			input := slices.Concat(test.input, exported(pod(staging, 1), 0, evaluationTime, inspected, scraped))
			if output, err := runPromtool(t, cmp.Or(test.rules, "alerts.yml"), time.Minute, input, []query{firingAt(evaluationTime, test.want...)}); err != nil {
				t.Errorf("%v\n%s", err, output)
			}
		})
	}
}

// Every query has data for the selected database, and none if only another one reports.
func TestDashboardShowsOnlyTheSelectedDatabase(t *testing.T) {
	t.Parallel()
	dashboard := readFile(t, "dashboard.json")
	for _, label := range []string{"job", "namespace", "database"} {
		t.Run(label, func(t *testing.T) {
			t.Parallel()
			if !strings.Contains(dashboard, fmt.Sprintf(`"name": %q`, label)) {
				t.Errorf("the dashboard has no variable %s", label)
			}
			var input []series
			for _, name := range slices.Compact(sortedMatches(`(idempotency_\w+)[{)\[]`, dashboard)) {
				labels := fmt.Sprintf(`{%s="staging",source="stripe",outcome="replayed",le="+Inf"}`, label)
				input = append(input, series{Name: name + labels, Values: "0+1x5"})
			}
			var queries []query
			for _, panel := range readPanels(t) {
				for _, target := range panel.Targets {
					selecting := func(value string) string {
						return "group(" + withVariables(target.Expr, "$"+label, value, "$__rate_interval", "5m") + ")"
					}
					queries = append(queries,
						query{Expr: selecting("staging"), At: "5m", Want: []sample{{Labels: "{}", Value: 1}}},
						query{Expr: selecting("production"), At: "5m"},
					)
				}
			}
			if output, err := runPromtool(t, "alerts.yml", time.Minute, input, queries); err != nil {
				t.Errorf("%v\n%s", err, output)
			}
		})
	}
}

// exported returns the series of a process that is scraped every minute from start to end.
func exported(labels string, start, end time.Duration, gauges ...gauge) []series {
	var all []series
	for _, g := range gauges {
		values := strings.Repeat("_ ", int(start.Minutes())) + strings.Repeat(g.value+" ", int((end-start).Minutes())+1)
		all = append(all, series{Name: g.name + "{" + g.labels + labels + "}", Values: values + "stale"})
	}
	return all
}

// firingAt expects exactly these alerts. Each is given by all of its labels, except the severity.
func firingAt(at time.Duration, alerts ...string) query {
	firing := query{Expr: `count without (alertstate, severity) (ALERTS{alertstate="firing"})`, At: at.String()}
	for _, labels := range alerts {
		firing.Want = append(firing.Want, sample{Labels: "{" + labels + "}", Value: 1})
	}
	return firing
}

// rulesWith runs the command in README.md that adds the label to a copy of alerts.yml, and returns the resulting file.
func rulesWith(t *testing.T, label string) string {
	t.Helper()
	recipe := regexp.MustCompile(`(?m)^ *sed .*` + label + `.*`).FindString(readFile(t, "README.md"))
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "alerts.yml"), []byte(readFile(t, "alerts.yml")), 0o600); err != nil {
		t.Fatal(err)
	}
	command := exec.Command("bash", "-e", "-c", recipe)
	command.Dir = dir
	if output, err := command.CombinedOutput(); err != nil {
		t.Fatalf("%s: %v\n%s", command, err, output)
	}
	return filepath.Join(dir, "my-alerts.yml")
}
