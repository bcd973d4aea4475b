//go:build lint

package docs

import (
	"io/fs"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
)

var (
	// internalsInGo matches go:linkname, package unsafe, the call stack, and the reflection that reaches a field, an
	// address or a type's package. gormtest's fieldOf wraps that reflection.
	internalsInGo = regexp.MustCompile(`(?m)^//go:linkname .*|^(import)?\s+(\w+ )?"unsafe"|` +
		`\.(FieldByName|FieldByNameFunc|FieldByIndex|FieldByIndexErr|UnsafePointer|UnsafeAddr|PkgPath|MethodByName)\(|\.Pointer\(\)|` +
		`\bruntime\.(Callers?|CallersFrames|FuncForPC|Stack)\(|\breflect\.(NewAt|VisibleFields)\(|\bfieldOf\(`)

	// unshippedDirectories have no code that an application links.
	unshippedDirectories = []string{"tests", "bench", "examples", "internal/testrig", "internal/store/storetest"}
)

// internalUsedBy returns the first use of an internal in a source file, or "".
func internalUsedBy(name, source string) string {
	if path.Ext(name) == ".s" {
		return "assembly"
	}
	return strings.TrimSpace(internalsInGo.FindString(source))
}

// filesUsingInternals maps the shipped files of all modules that use an internal to their first use.
func filesUsingInternals(t *testing.T) map[string]string {
	t.Helper()
	repository := os.DirFS(root)
	uses := make(map[string]string)
	requireNoError(t, fs.WalkDir(repository, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		isHidden := name != "." && strings.HasPrefix(entry.Name(), ".")
		if entry.IsDir() && (isHidden || entry.Name() == "vendor" || slices.Contains(unshippedDirectories, name)) {
			return fs.SkipDir
		}
		isSource := path.Ext(name) == ".go" || path.Ext(name) == ".s"
		if !isSource || strings.HasSuffix(name, "_test.go") {
			return nil
		}
		source, err := fs.ReadFile(repository, name)
		if use := internalUsedBy(name, string(source)); use != "" {
			uses[name] = use
		}
		return err
	}))
	return uses
}

// A reviewer must be able to find every dependency on something that Go, GORM or a driver does not guarantee.
func TestRuntimeInternalsAreDisclosed(t *testing.T) {
	t.Parallel()
	page := documents(t)["docs/development/internals.md"]
	uses := filesUsingInternals(t)
	if len(uses) == 0 {
		t.Fatal("found no file that uses an internal")
	}
	for file, use := range uses {
		if !strings.Contains(page, "`"+file+"`") {
			t.Errorf("%s uses %s, but is not listed in docs/development/internals.md", file, use)
		}
	}
}

func TestInternalUsedBy(t *testing.T) {
	t.Parallel()
	for source, want := range map[string]bool{
		"//go:linkname now runtime.nanotime":   true,
		`import "unsafe"`:                      true,
		"import (\n\t_ \"unsafe\"\n)":          true,
		"import (\n\t\"unsafe\"\n)":            true,
		`import _ "unsafe" // For go:linkname`: true,
		`value.FieldByName("done")`:            true,
		"runtime.Callers(1, callers)":          true,
		"value.UnsafePointer()":                true,
		`// An "unsafe" method changes state.`: false,
		"reflect.DeepEqual(a, b)":              false,
	} {
		if got := internalUsedBy("a.go", source) != ""; got != want {
			t.Errorf("%q: got %t, want %t", source, got, want)
		}
	}
	if internalUsedBy("a_amd64.s", "RET") == "" {
		t.Error("an assembly file is not recognized")
	}
}
