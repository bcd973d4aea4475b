//go:build lint || exhaustive

// Package docs checks the documentation against the code, and the code against the conventions that no linter covers.
// It contains only tests.
// The checks have the build tag lint, except for those that run the manual's recipes, which have the tag exhaustive.
package docs

import (
	"go/importer"
	"go/token"
	"go/types"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path"
	"strings"
	"sync"
	"testing"
)

// root is the path of the repository's root directory.
const root = "../.."

func requireNoError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// fileExists reports whether the repository has a file or directory.
func fileExists(name string) bool {
	_, err := os.Stat(path.Join(root, name))
	return err == nil
}

// repositoryFiles returns the contents of the files with an extension in all modules, by their relative paths.
func repositoryFiles(t *testing.T, extension string) map[string]string {
	t.Helper()
	repository := os.DirFS(root)
	texts := make(map[string]string)
	requireNoError(t, fs.WalkDir(repository, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		isHidden := name != "." && strings.HasPrefix(entry.Name(), ".")
		if entry.IsDir() && (isHidden || entry.Name() == "vendor") {
			return fs.SkipDir
		}
		if entry.IsDir() || path.Ext(name) != extension {
			return nil
		}
		text, err := fs.ReadFile(repository, name)
		texts[name] = string(text)
		return err
	}))
	if len(texts) == 0 {
		t.Fatalf("found no %s files", extension)
	}
	return texts
}

// listExports compiles the root module's packages and their dependencies, and lists each with its export data file.
var listExports = sync.OnceValues(func() ([]byte, error) {
	return exec.Command("go", "list", "-export", "-deps", "-f", "{{.ImportPath}} {{.Export}}", root+"/...").Output()
})

// newImporter returns an importer for the root module's packages and their dependencies.
func newImporter(t *testing.T, fset *token.FileSet) types.Importer {
	t.Helper()
	output, err := listExports()
	requireNoError(t, err)
	exports := make(map[string]string)
	for line := range strings.Lines(string(output)) {
		name, file, _ := strings.Cut(strings.TrimSpace(line), " ")
		exports[name] = file
	}
	return importer.ForCompiler(fset, "gc", func(name string) (io.ReadCloser, error) { return os.Open(exports[name]) })
}
