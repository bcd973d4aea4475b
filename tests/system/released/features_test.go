package released

import (
	"slices"
	"strings"
)

// missingFeatures lists what the early releases lack. Any other version is tested with every database and workload.
// Without batch_lock, a version and a batch wait for each other in the server, because they share no advisory lock.
var missingFeatures = map[string][]string{
	"0.1.0": {"mysql", "sqlite", "expiry", "postgres_failures", "dobatch", "form", "http", "batch_lock", "inbox", "export_new", "ordering"},
	"0.2.0": {"mysql", "sqlite", "expiry", "postgres_failures", "dobatch", "form", "inbox", "export_new", "ordering"},
	"0.3.0": {"mysql_failures", "sqlite_failures", "inbox", "export_new", "ordering"},
	"0.4.0": {"inbox", "export_new", "ordering"},
	"0.5.0": {"ordering"},
}

func (v version) supports(features ...string) bool {
	isMissing := func(feature string) bool { return slices.Contains(missingFeatures[v.name], feature) }
	return !slices.ContainsFunc(features, isMissing)
}

// buildTags exclude the worker's files that do not compile against the version.
func (v version) buildTags() string {
	var tags []string
	for _, feature := range missingFeatures[v.name] {
		tags = append(tags, "no_"+feature)
	}
	return strings.Join(tags, ",")
}

// workloads returns the names of the workloads that the version's worker has.
func (v version) workloads() []string {
	names := []string{"do", "batch"}
	if v.supports("form") {
		names = append(names, "form")
	}
	if v.supports("http") {
		names = append(names, "webhook", "middleware")
	}
	return names
}
