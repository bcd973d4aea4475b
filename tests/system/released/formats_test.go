package released

import (
	"slices"
	"strings"
)

// formats has each release that changed what is stored, with the features that it lacks.
var formats = map[string][]string{
	"0.1.0": {"mysql", "sqlite", "expiry", "postgres_failures", "dobatch", "form", "http", "isolation", "inbox", "export_new", "ordering", "keep", "marks", "refusals", "error_prefix"},
	"0.2.0": {"mysql", "sqlite", "expiry", "postgres_failures", "dobatch", "form", "isolation", "inbox", "export_new", "ordering", "keep", "marks", "refusals", "error_prefix"},
	"0.3.0": {"mysql_failures", "sqlite_failures", "isolation", "inbox", "export_new", "ordering", "keep", "marks", "refusals", "error_prefix"},
	"0.4.0": {"inbox", "export_new", "ordering", "keep", "marks", "refusals", "error_prefix"},
	"0.5.0": {"ordering", "keep", "marks", "refusals", "error_prefix"},
	"0.6.0": {"keep", "marks", "refusals", "error_prefix"},

	// This is the last release of the sixth format. The next one begins the seventh, whose keys can have the marks of an endpoint.
	"0.17.0": {"keep", "marks", "refusals", "error_prefix"},
	"0.18.0": {"refusals", "error_prefix"},

	// This release has the same format, with new values: refused webhooks among the failures, and prefixed errors in the inbox.
	"0.19.0": {},
}

func (v version) beginsFormat() bool {
	_, listed := formats[v.name]
	return listed
}

func (v version) supports(features ...string) bool {
	isMissing := func(feature string) bool { return slices.Contains(formats[v.name], feature) }
	return !slices.ContainsFunc(features, isMissing)
}

// buildTags exclude the worker's files that do not compile against the version.
func (v version) buildTags() string {
	var tags []string
	for _, feature := range formats[v.name] {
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
