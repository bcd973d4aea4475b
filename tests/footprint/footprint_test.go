// Package footprint tests what the library makes an application download, without a network. TestTidyDownloadsLittle in
// tests/system/install measures it.
//
// It may import only the standard library.
package footprint

import (
	"go/parser"
	"go/token"
	"maps"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

const (
	module   = "github.com/gorm-idempotency/idempotency"
	checkout = "../.."
)

// smallModules are those that a GORM and PostgreSQL application already has, or that have less than 1 MB.
var smallModules = []string{
	"github.com/DATA-DOG/go-sqlmock",
	"github.com/go-sql-driver/mysql",
	"github.com/jackc/pgx/v5",
	"github.com/pressly/goose/v3",
	"github.com/standard-webhooks/standard-webhooks/libraries",
	"golang.org/x/text",
	"gorm.io/driver/mysql",
	"gorm.io/driver/postgres",
	"gorm.io/gorm",
}

// go mod tidy downloads whatever the tests of an application's packages import, including the tests of indirectly
// imported packages, whatever their build constraints. One SQLite driver adds 60 MB.
func TestTestsOfImportedPackagesNeedOnlySmallModules(t *testing.T) {
	t.Parallel()
	compiled := make(map[string]string)
	for _, dir := range []string{".", "doctor", "inbox", "migrations", "pipeline", "webhook"} {
		addWithImports(t, compiled, path.Join(module, dir), "the application")
	}

	downloaded := maps.Clone(compiled)
	for name := range compiled {
		for imported, file := range importsOf(t, name, isTestFile) {
			addWithImports(t, downloaded, imported, file)
		}
	}
	if len(downloaded) == len(compiled) {
		t.Fatal("found no package that only tests import")
	}

	for name, origin := range downloaded {
		isSmall := slices.ContainsFunc(smallModules, func(small string) bool { return isWithin(name, small) })
		if !isSmall && !isStandard(name) && !isWithin(name, module) {
			t.Errorf("applications download %s because of %s: move a test that needs it to tests/", name, origin)
		}
	}
}

// addWithImports records that origin needs a package, and every package that it imports through this module.
func addWithImports(t *testing.T, origins map[string]string, name, origin string) {
	t.Helper()
	if _, found := origins[name]; found {
		return
	}
	origins[name] = origin
	for imported := range importsOf(t, name, isSourceFile) {
		addWithImports(t, origins, imported, origin)
	}
}

// importsOf maps the imports of a package's selected files to a file that has the import. It is empty for a package of
// another module.
func importsOf(t *testing.T, name string, selected func(file string) bool) map[string]string {
	t.Helper()
	if !isWithin(name, module) {
		return nil
	}
	files, err := filepath.Glob(filepath.Join(checkout, strings.TrimPrefix(name, module), "*.go"))
	if err != nil || len(files) == 0 {
		t.Fatalf("found no files of %s (error %v)", name, err)
	}
	imports := make(map[string]string)
	for _, file := range files {
		if !selected(file) {
			continue
		}
		parsed, err := parser.ParseFile(token.NewFileSet(), file, nil, parser.ImportsOnly)
		if err != nil {
			t.Fatal(err)
		}
		for _, spec := range parsed.Imports {
			imports[strings.Trim(spec.Path.Value, `"`)] = file
		}
	}
	return imports
}

func isTestFile(file string) bool   { return strings.HasSuffix(file, "_test.go") }
func isSourceFile(file string) bool { return !isTestFile(file) }

func isWithin(name, prefix string) bool { return strings.HasPrefix(name+"/", prefix+"/") }

func isStandard(name string) bool {
	first, _, _ := strings.Cut(name, "/")
	return !strings.Contains(first, ".")
}
