package main

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"
)

// setup is a way to collect the metrics of two databases.
type setup struct {
	shared   string   // The labels that both databases have.
	database string   // The only label that tells them apart.
	process  []string // The labels that differ between replicas, and that a deploy changes.

	// collector has the labels of "up", if the target is not the process itself.
	collector string
	// pushed metrics have no "up".
	pushed bool
	// unlisted means that alerts.yml does not name the label of the database.
	unlisted bool
}

const (
	helmChart = `job="kubernetes-pods",namespace="production"`
	collector = `job="collector",namespace="monitoring",instance="collector:8889"`
)

var (
	ofAHost       = []string{"instance", "otel_scope_version"}
	ofAPod        = []string{"instance", "pod", "node", "otel_scope_version"}
	ofADeployment = append(
		[]string{"kubernetes_pod_name", "pod_template_hash", "rollouts_pod_template_hash", "helm_sh_chart", "app_kubernetes_io_version", "version"}, ofAPod...,
	)
	ofAStatefulSet = append(
		[]string{"controller_revision_hash", "statefulset_kubernetes_io_pod_name", "apps_kubernetes_io_pod_index", "chart"}, ofAPod...,
	)
	ofAResource = []string{
		"service_instance_id", "service_version", "k8s_pod_name", "k8s_pod_uid", "k8s_replicaset_name", "k8s_node_name",
		"host_name", "cloud_availability_zone", "otel_scope_version",
	}
	behindACollector = append([]string{"exported_instance"}, ofAResource...)
	overOTLP         = append([]string{"instance"}, ofAResource...)
)

var setups = map[string]setup{
	"jobs":                         {shared: `team="payments"`, database: "job", process: ofAHost},
	"namespaces":                   {shared: `job="shop"`, database: "namespace", process: ofAPod},
	"the label database":           {shared: production, database: "database", process: ofAPod},
	"static targets":               {shared: `job="shop"`, database: "env", process: ofAHost},
	"clusters":                     {shared: production, database: "cluster", process: ofAPod},
	"Helm chart with Deployments":  {shared: helmChart, database: "app", process: ofADeployment},
	"Helm chart with StatefulSets": {shared: helmChart, database: "app", process: ofAStatefulSet},
	"collector with jobs":          {shared: collector, database: "exported_job", process: behindACollector, collector: collector},
	"collector with namespaces":    {shared: collector, database: "exported_namespace", process: behindACollector, collector: collector},
	"OTLP with namespaces":         {shared: `job="shop"`, database: "k8s_namespace_name", process: overOTLP, pushed: true},
	"OTLP with environments":       {shared: `job="shop"`, database: "deployment_environment_name", process: overOTLP, pushed: true},
	"an unlisted label":            {shared: production, database: "tenant", process: ofAPod, unlisted: true},
}

// The old processes report until shortly after the new ones start.
const (
	scrapeInterval = 5 * time.Minute
	newStart       = time.Hour
	oldEnd         = newStart + scrapeInterval
	lastScrape     = 2 * time.Hour
)

// export returns the series of one process from start to end.
type export func(labels string, start, end time.Duration) []series

func constant(gauges ...gauge) export {
	return func(labels string, start, end time.Duration) []series {
		var all []series
		for _, g := range gauges {
			values := strings.Repeat("_ ", int(start/scrapeInterval)) + strings.Repeat(g.value+" ", int((end-start)/scrapeInterval)+1)
			all = append(all, series{Name: g.name + "{" + g.labels + labels + "}", Values: values + "stale"})
		}
		return all
	}
}

func keys(ageAt func(time.Duration) time.Duration) export {
	return func(labels string, start, end time.Duration) []series { return keysOf(labels, start, end, ageAt) }
}

func newAge(now time.Duration) time.Duration { return now }

func (s setup) labelsOf(database string) string {
	return fmt.Sprintf("%s,%s=%q", s.shared, s.database, database)
}

// replicas returns the series of a release's two processes, whose inspections succeed.
func (s setup) replicas(database, release string, start, end time.Duration, exports ...export) []series {
	var all []series
	for replica := range 2 {
		labels := s.labelsOf(database)
		for _, name := range s.process {
			labels += fmt.Sprintf(`,%s="%s-%s-%d"`, name, database, release, replica)
		}
		all = append(all, constant(inspected)(labels, start, end)...)
		for _, e := range exports {
			all = append(all, e(labels, start, end)...)
		}
	}
	return all
}

// deployed returns the series of a database whose processes are replaced in a rolling deploy.
func (s setup) deployed(database string, exports ...export) []series {
	return slices.Concat(s.replicas(database, "old", 0, oldEnd, exports...), s.replicas(database, "new", newStart, lastScrape, exports...))
}

// targets returns "up" for the databases "a" and "b".
func (s setup) targets() []series {
	up := constant(scraped)
	switch {
	case s.pushed:
		return nil
	case s.collector != "":
		return up(s.collector, 0, lastScrape)
	default:
		return slices.Concat(up(s.labelsOf("a"), 0, lastScrape), up(s.labelsOf("b"), 0, lastScrape))
	}
}

// scenario is what happens to two databases, and how many alerts of each name result.
type scenario struct {
	input []series
	want  map[string]int
}

// check requires that the expected alerts fire at the end, and that no others have ever fired.
func (c scenario) check(t *testing.T, s setup, rules string) {
	t.Helper()
	var want []sample
	for name, count := range c.want {
		want = append(want, sample{Labels: fmt.Sprintf("{alertname=%q}", name), Value: float64(count)})
	}
	queries := []query{
		{Expr: `count by (alertname) (ALERTS{alertstate="firing"})`, At: lastScrape.String(), Want: want},
		{Expr: `count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1d]))`, At: lastScrape.String(), Want: want},
	}
	if output, err := runPromtool(t, rules, scrapeInterval, slices.Concat(c.input, s.targets()), queries); err != nil {
		t.Errorf("%v\n%s", err, output)
	}
}

const deletedEarly = "IdempotencyKeysDeletedEarly"

// emptiedInADeploy returns the series of a database that no process sees both with and without its old keys.
func (s setup) emptiedInADeploy(database string) []series {
	return slices.Concat(
		s.replicas(database, "old", 0, newStart-scrapeInterval, keys(truncatedAge)),
		s.replicas(database, "new", oldEnd, lastScrape, keys(truncatedAge)),
	)
}

// absence has a database "a" that stops reporting.
func (s setup) absence() scenario {
	return scenario{
		input: slices.Concat(s.replicas("a", "old", 0, oldEnd), s.deployed("b")),
		want:  map[string]int{"IdempotencyMetricsAbsent": 1},
	}
}

func (s setup) scenarios() map[string]scenario {
	healthy := keys(steadyAge)
	young := keys(newAge)
	deadLetters := constant(conditions["IdempotencyDeadLetters"].failing...)

	var problems []export
	twoOfEach := make(map[string]int)
	for name, c := range conditions {
		if name != "IdempotencyDeadLetters" {
			problems = append(problems, constant(c.failing...))
			twoOfEach[name] = 2
		}
	}

	all := map[string]scenario{
		"both are healthy": {input: slices.Concat(s.deployed("a", healthy), s.deployed("b", healthy))},
		"one is new":       {input: slices.Concat(s.deployed("a", young), s.deployed("b", healthy))},
		"one is new, and the other restarts": {
			input: slices.Concat(
				s.deployed("a", young),
				s.replicas("b", "old", 0, newStart-2*scrapeInterval, healthy),
				s.replicas("b", "new", newStart, lastScrape, healthy),
			),
		},
		"one is emptied during a deploy": {
			input: slices.Concat(s.emptiedInADeploy("a"), s.deployed("b", healthy)),
			want:  map[string]int{deletedEarly: 1},
		},
		"both are emptied": {
			input: slices.Concat(s.deployed("a", keys(truncatedAge)), s.deployed("b", keys(truncatedAge))),
			want:  map[string]int{deletedEarly: 2},
		},
		"one has dead letters": {
			input: slices.Concat(s.deployed("a", deadLetters), s.deployed("b")),
			want:  map[string]int{"IdempotencyDeadLetters": 1},
		},
		"both have dead letters": {
			input: slices.Concat(s.deployed("a", deadLetters), s.deployed("b", deadLetters)),
			want:  map[string]int{"IdempotencyDeadLetters": 2},
		},
		"both have every other problem": {
			input: slices.Concat(s.deployed("a", problems...), s.deployed("b", problems...)),
			want:  twoOfEach,
		},
	}
	if noticesAbsence := !s.pushed && !s.unlisted; noticesAbsence {
		all["one stops reporting"] = s.absence()
	}
	return all
}

// Each database has its own alerts, which its replicas share and which a deploy does not replace.
func TestAlertsInEachSetup(t *testing.T) {
	t.Parallel()
	for setupName, s := range setups {
		for name, c := range s.scenarios() {
			t.Run(setupName+"/"+name, func(t *testing.T) {
				t.Parallel()
				c.check(t, s, "alerts.yml")
			})
		}
	}
}

// README.md describes these limits, and the commands that remove them.
func TestAlertsWithLabelsThatTheRulesDoNotList(t *testing.T) {
	t.Parallel()
	tenants := setups["an unlisted label"]
	zones := setup{shared: helmChart, database: "app", process: append([]string{"zone"}, ofAPod...)}
	deadLetters := zones.deployed("a", constant(conditions["IdempotencyDeadLetters"].failing...))
	newAndStopped := slices.Concat(tenants.deployed("a", keys(newAge)), tenants.replicas("b", "old", 0, oldEnd, keys(steadyAge)))
	tests := map[string]struct {
		setup setup
		rules string
		scenario
	}{
		"a process's label does not hide a deletion": {zones, "alerts.yml", scenario{
			input: slices.Concat(zones.emptiedInADeploy("a"), zones.deployed("b", keys(steadyAge))),
			want:  map[string]int{deletedEarly: 1},
		}},
		"a process's label fires nothing in a deploy": {zones, "alerts.yml", scenario{
			input: slices.Concat(zones.deployed("a", keys(newAge)), zones.deployed("b", keys(steadyAge))),
		}},
		"a process's label is added to the rules": {zones, rulesWith(t, "zone"), scenario{
			input: deadLetters,
			want:  map[string]int{"IdempotencyDeadLetters": 1},
		}},
		"a database's label hides its absence": {tenants, "alerts.yml", scenario{input: tenants.absence().input}},
		"a new database outlives another": {tenants, "alerts.yml", scenario{
			input: newAndStopped,
			want:  map[string]int{deletedEarly: 1},
		}},
		"a database's label is added to the rules": {tenants, rulesWith(t, "tenant"), scenario{
			input: newAndStopped,
			want:  map[string]int{"IdempotencyMetricsAbsent": 1},
		}},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test.check(t, test.setup, test.rules)
		})
	}
}

// Both kinds of export report one finding. Only the recipe's has a severity, which the alert's own would overwrite.
func TestAlertsWithBothKindsOfExport(t *testing.T) {
	t.Parallel()
	const scope = `otel_scope_name="idempotencyotel",`
	s := setups["namespaces"]
	findings := constant(
		gauge{"idempotency_findings", scope + `check="schema",`, "1"},
		gauge{"idempotency_finding", `check="schema",severity="critical",`, "1"},
		gauge{"idempotency_findings", scope + `check="overdue-keys",`, "1"},
		gauge{"idempotency_finding", `check="overdue-keys",severity="warning",`, "1"},
	)
	both := scenario{input: s.deployed("a", findings), want: map[string]int{"IdempotencyCritical": 1, "IdempotencyWarning": 1}}
	both.check(t, s, "alerts.yml")
}

// The query in README.md has a row for each database, unless the rules merge two databases or split one.
func TestQueryForMergedDatabases(t *testing.T) {
	t.Parallel()
	printed := regexp.MustCompile("(?m)^count\\([^`]*").FindString(readFile(t, "README.md"))
	check := func(t *testing.T, s setup, want ...sample) {
		t.Helper()
		secondCheck := constant(conditions["IdempotencyCritical"].healthy...)
		input := slices.Concat(s.deployed("a", secondCheck), s.deployed("b", secondCheck))
		queries := []query{{Expr: printed, At: lastScrape.String(), Want: want}}
		if output, err := runPromtool(t, "alerts.yml", scrapeInterval, input, queries); err != nil {
			t.Errorf("%v\n%s", err, output)
		}
	}
	row := func(labels string, processes float64) sample {
		return sample{Labels: "{" + labels + "}", Value: processes}
	}
	t.Run("apart", func(t *testing.T) {
		t.Parallel()
		s := setups["Helm chart with Deployments"]
		check(t, s, row(s.labelsOf("a"), 2), row(s.labelsOf("b"), 2))
	})
	t.Run("merged", func(t *testing.T) {
		t.Parallel()
		check(t, setup{shared: production, database: "node", process: ofAHost}, row(production, 4))
	})
	t.Run("split", func(t *testing.T) {
		t.Parallel()
		s := setup{shared: production, database: "app", process: []string{"zone"}}
		check(t, s,
			row(s.labelsOf("a")+`,zone="a-new-0"`, 1), row(s.labelsOf("a")+`,zone="a-new-1"`, 1),
			row(s.labelsOf("b")+`,zone="b-new-0"`, 1), row(s.labelsOf("b")+`,zone="b-new-1"`, 1),
		)
	})
}

// PromQL cannot name a list of labels, so the rules and the query in README.md repeat two lists.
func TestCopiesOfEachListOfLabelsAreEqual(t *testing.T) {
	t.Parallel()
	text := strings.Join(strings.Fields(readFile(t, "alerts.yml")+readFile(t, "README.md")), " ")
	for _, pattern := range []string{`without \((?:severity, )?(instance, [^)]+)\)`, `\((job, namespace, database[^)]*?)(?:, source)?\)`} {
		if lists := slices.Compact(sortedMatches(pattern, text)); len(lists) != 1 {
			t.Errorf("got %q, want one list", lists)
		}
	}
}
