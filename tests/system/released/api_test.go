package released

import (
	"go/importer"
	"go/token"
	"go/types"
	"io"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"golang.org/x/exp/apidiff"
)

// No exported identifier has been removed or changed incompatibly.
func TestAPI(t *testing.T) {
	t.Parallel()
	var broken []string
	now := exportedAPI(t, head)
	for _, v := range released {
		for _, change := range apidiff.ModuleChanges(exportedAPI(t, v), now).Changes {
			if !change.Compatible {
				broken = append(broken, v.name+": "+change.Message)
			}
		}
	}
	requireOnlyExceptions(t, broken)
}

// exportedAPI returns the exported API of a version.
func exportedAPI(t *testing.T, v version) *apidiff.Module {
	t.Helper()
	exported := &apidiff.Module{Path: module}
	compiled, names := loadPackages(t, v)
	for _, name := range names {
		imported, err := compiled.Import(name)
		requireNoError(t, err)
		exported.Packages = append(exported.Packages, imported)
	}
	return exported
}

// loadPackages returns the public packages of a version, and an importer for those packages, the packages in others,
// and their dependencies.
func loadPackages(t *testing.T, v version, others ...string) (compiled types.Importer, exported []string) {
	t.Helper()
	list := func(args ...string) string {
		listed, err := output(exec.Command("go", append([]string{"list", "-modfile", v.binDir + ".mod", "-tags", v.buildTags()}, args...)...))
		requireNoError(t, err)
		return listed
	}
	// The pattern also matches this module's commands. -find ignores their imports, which an old version may lack.
	exported = strings.Fields(list("-find", "-f", `{{if and .GoFiles (ne .Name "main")}}{{.ImportPath}}{{end}}`, module+"/..."))
	exported = slices.DeleteFunc(exported, func(name string) bool { return strings.Contains(name, "/internal/") })
	files := make(map[string]string)
	for line := range strings.Lines(list(slices.Concat([]string{"-export", "-deps", "-f", "{{.ImportPath}} {{.Export}}"}, exported, others)...)) {
		name, file, _ := strings.Cut(strings.TrimSpace(line), " ")
		files[name] = file
	}
	open := func(name string) (io.ReadCloser, error) { return os.Open(files[name]) }
	return importer.ForCompiler(token.NewFileSet(), "gc", open), exported
}

// requireOnlyExceptions fails for each incompatibility that exceptions.txt does not list, and for each line of that
// file that matches nothing. A line consists of a test name and a pattern for the test's message.
func requireOnlyExceptions(t *testing.T, broken []string) {
	t.Helper()
	exceptions, err := os.ReadFile("exceptions.txt")
	requireNoError(t, err)
	for line := range strings.Lines(string(exceptions)) {
		if pattern, found := strings.CutPrefix(strings.TrimSpace(line), t.Name()+" "); found {
			before := len(broken)
			broken = slices.DeleteFunc(broken, regexp.MustCompile(pattern).MatchString)
			if len(broken) == before {
				t.Errorf("remove this unused line from exceptions.txt: %s", line)
			}
		}
	}
	if len(broken) > 0 {
		t.Errorf("%s\nIf a break is intentional, list it in exceptions.txt and add upgrade instructions to CHANGELOG.md.",
			strings.Join(broken, "\n"))
	}
}
