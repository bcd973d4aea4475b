package main

import (
	"path/filepath"
	"slices"
	"testing"
)

func repositoryRoot(t *testing.T) string {
	t.Helper()
	root, err := filepath.Abs("../..")
	if err != nil {
		t.Fatal(err)
	}
	return root
}

const absPackage = "tests/mutants/testdata/abs"

func absMutant(name, old, replacement, test string) mutant {
	return mutant{name: name, file: absPackage + "/abs.go", old: old, new: replacement, pkg: absPackage, tests: []string{test}}
}

func TestSelectByFile(t *testing.T) {
	t.Parallel()
	mutants := []mutant{absMutant("valid", "n < 0", "false", "TestAbs"), absMutant("missing test", "n < 0", "false", "TestGone")}
	for changed, want := range map[string][]string{
		absPackage + "/abs.go":      {"valid", "missing test"},
		absPackage + "/abs_test.go": {"valid", "missing test"},
		"README.md":                 {"missing test"},
	} {
		var got []string
		for _, m := range selectByFile(repositoryRoot(t), mutants, []string{changed}) {
			got = append(got, m.name)
		}
		if !slices.Equal(got, want) {
			t.Errorf("%s changed: got %q, want %q", changed, got, want)
		}
	}
}
