package main

import (
	"os"
	"os/exec"
	"strings"
	"testing"
)

// dependencies returns the non-empty results of a go list template for everything that some packages link.
func dependencies(t *testing.T, template string, packages ...string) []string {
	t.Helper()
	command := exec.CommandContext(t.Context(), "go", append([]string{"list", "-deps", "-f", template}, packages...)...)
	command.Env = append(os.Environ(), "CGO_ENABLED=1") // Otherwise no package has cgo files.
	output, err := command.Output()
	if err != nil {
		t.Fatal(err)
	}
	return strings.Fields(string(output))
}

func TestCLINeedsNoCgo(t *testing.T) {
	t.Parallel()
	if got := dependencies(t, "{{if and .CgoFiles (not .Standard)}}{{.ImportPath}}{{end}}", "."); len(got) > 0 {
		t.Errorf("these packages use cgo: %q", got)
	}
}

// An application chooses its own SQLite driver. A second one that registers the same name would panic at startup.
func TestOnlyTheCLILinksASQLiteDriver(t *testing.T) {
	t.Parallel()
	library := []string{"../..", "../../doctor", "../../gormtest", "../../migrations", "../../pipeline", "../../tickets", "../../webhook"}
	for _, module := range dependencies(t, "{{with .Module}}{{.Path}}{{end}}", library...) {
		if strings.Contains(module, "sqlite") {
			t.Errorf("the library links %s", module)
		}
	}
}
