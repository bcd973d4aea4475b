//go:build lint

package docs

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
	"os"
	"path"
	"slices"
	"strings"
	"testing"
)

// sourcePackages parses the non-test files of the root module, whatever their build constraints. It returns them by
// directory.
func sourcePackages(t *testing.T, fset *token.FileSet) map[string][]*ast.File {
	t.Helper()
	repository := os.DirFS(root)
	byDirectory := make(map[string][]*ast.File)
	requireNoError(t, fs.WalkDir(repository, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if entry.IsDir() && name != "." && isOutsideRootModule(repository, name) {
			return fs.SkipDir
		}
		if !strings.HasSuffix(name, ".go") || strings.HasSuffix(name, "_test.go") {
			return nil
		}
		source, err := fs.ReadFile(repository, name)
		if err != nil {
			return err
		}
		file, err := parser.ParseFile(fset, name, source, parser.ParseComments|parser.SkipObjectResolution)
		if err != nil {
			return err
		}
		byDirectory[path.Dir(name)] = append(byDirectory[path.Dir(name)], file)
		return nil
	}))
	if len(byDirectory) == 0 {
		t.Fatal("found no packages")
	}
	return byDirectory
}

// isOutsideRootModule reports whether a directory is another module, or one that the go command ignores.
func isOutsideRootModule(repository fs.FS, dir string) bool {
	base := path.Base(dir)
	if base == "testdata" || base == "vendor" || strings.HasPrefix(base, ".") || strings.HasPrefix(base, "_") {
		return true
	}
	_, err := fs.Stat(repository, path.Join(dir, "go.mod"))
	return err == nil
}

func TestEveryPackageHasAComment(t *testing.T) {
	t.Parallel()
	hasComment := func(file *ast.File) bool { return file.Doc.Text() != "" }
	for dir, files := range sourcePackages(t, token.NewFileSet()) {
		if !slices.ContainsFunc(files, hasComment) {
			t.Errorf("%s: the package has no package comment", dir)
		}
	}
}

// In "a, b = x, y" the reader has to pair up the two sides, so the project writes one assignment per line.
func TestNoParallelAssignments(t *testing.T) {
	t.Parallel()
	fset := token.NewFileSet()
	for _, files := range sourcePackages(t, fset) {
		for _, file := range files {
			for node := range ast.Preorder(file) {
				if isParallelAssignment(node) {
					t.Errorf("%s: write one assignment per line", fset.Position(node.Pos()))
				}
			}
		}
	}
}

// isParallelAssignment reports whether a node assigns several separate values, and is not a swap.
func isParallelAssignment(node ast.Node) bool {
	switch node := node.(type) {
	case *ast.AssignStmt:
		return len(node.Rhs) > 1 && !isSwap(node)
	case *ast.ValueSpec:
		return len(node.Values) > 1
	default:
		return false
	}
}

// isSwap reports whether an assignment has the form "a, b = b, a".
func isSwap(assignment *ast.AssignStmt) bool {
	if len(assignment.Rhs) != 2 {
		return false
	}
	same := func(a, b ast.Expr) bool { return types.ExprString(a) == types.ExprString(b) }
	return same(assignment.Lhs[0], assignment.Rhs[1]) && same(assignment.Lhs[1], assignment.Rhs[0])
}

func TestIsParallelAssignment(t *testing.T) {
	t.Parallel()
	for statement, want := range map[string]bool{
		"a, b = x, y":             true,
		"a, b := x, y":            true,
		"var a, b = x, y":         true,
		"a, b = b, x":             true,
		"if a, b := x, y; a {}":   true,
		"a, b = b, a":             false,
		"s[i], s[j] = s[j], s[i]": false,
		"a, err := f(x, y)":       false,
		"var a, b int":            false,
	} {
		function, err := parser.ParseExpr("func() { " + statement + " }")
		requireNoError(t, err)
		if got := slices.ContainsFunc(slices.Collect(ast.Preorder(function)), isParallelAssignment); got != want {
			t.Errorf("%s: got %t, want %t", statement, got, want)
		}
	}
}
