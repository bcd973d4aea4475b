package main

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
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

// Every pattern matches exactly once, and every named test exists. This test runs no mutant.
func TestMutantsAreUpToDate(t *testing.T) {
	t.Parallel()
	root := repositoryRoot(t)
	if _, err := os.Stat(filepath.Join(root, "examples")); err != nil {
		t.Skip("the published module lacks the nested modules, which have some of the tests")
	}
	seen := make(map[string]bool)
	for _, m := range allMutants {
		if seen[m.name] {
			t.Errorf("%s: duplicate name", m.name)
		}
		seen[m.name] = true
		if err := m.validate(root); err != nil {
			t.Errorf("%s: %v", m.name, err)
		}
	}
}

const absPackage = "tests/mutants/testdata/abs"

func absMutant(name, old, replacement, test string) mutant {
	return mutant{name: name, file: absPackage + "/abs.go", old: old, new: replacement, pkg: absPackage, tests: []string{test}}
}

func TestRunner(t *testing.T) {
	t.Parallel()
	tests := []struct {
		mutant  mutant
		want    string
		wantErr bool
	}{
		{mutant: absMutant("killed", "return -n", "return n", "TestAbs"), want: "killed by TestAbs"},
		{mutant: absMutant("survives", "n < 0", "n <= 0", "TestAbs"), want: "SURVIVED", wantErr: true},
		{mutant: absMutant("does not compile", "n < 0", "m < 0", "TestAbs"), want: "DOES NOT COMPILE", wantErr: true},
		{mutant: absMutant("no match", "n > 0", "true", "TestAbs"), want: "got 0 matches", wantErr: true},
		{mutant: absMutant("two matches", "\treturn", "", "TestAbs"), want: "got 2 matches", wantErr: true},
		{mutant: absMutant("missing test", "n < 0", "false", "TestAb"), want: "has no test TestAb", wantErr: true},
		{mutant: absMutant("failing baseline", "n < 0", "false", "TestAlwaysFails"), want: "fail without a mutation", wantErr: true},
	}
	for _, test := range tests {
		t.Run(test.mutant.name, func(t *testing.T) {
			t.Parallel()
			var out strings.Builder
			err := runner{root: repositoryRoot(t), out: &out}.run(t.Context(), []mutant{test.mutant})
			if (err != nil) != test.wantErr {
				t.Errorf("got error %v, want an error: %t", err, test.wantErr)
			}
			if err != nil {
				out.WriteString(err.Error())
			}
			if !strings.Contains(out.String(), test.want) {
				t.Errorf("got output %q, want it to contain %q", out.String(), test.want)
			}
		})
	}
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
