//go:build exhaustive

package main

import (
	"strings"
	"testing"
	"time"
)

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
			err := runner{root: repositoryRoot(t), out: &out, timeout: testTimeout}.run(t.Context(), []mutant{test.mutant})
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

func TestSummaryNamesTheMutantsThatOnlyTheTimeoutKills(t *testing.T) {
	t.Parallel()
	mutants := []mutant{
		absMutant("fails", "return -n", "return n", "TestAbs"),
		absMutant("panics", "return -n", `panic("bug")`, "TestAbs"),
		absMutant("hangs", "return -n", "select {}", "TestAbs"),
	}
	var out strings.Builder
	if err := (runner{root: repositoryRoot(t), out: &out, timeout: 10 * time.Second}).run(t.Context(), mutants); err != nil {
		t.Fatal(err)
	}
	const want = "killed only by the runner's timeout of 10s: hangs\n3 of 3 mutants were killed\n"
	if !strings.HasSuffix(out.String(), want) {
		t.Errorf("got output %q, want it to end with %q", out.String(), want)
	}
}
