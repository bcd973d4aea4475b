package released

import (
	"errors"
	"fmt"
	"go/ast"
	"go/constant"
	"go/parser"
	"go/token"
	"go/types"
	"maps"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
)

var (
	block      = regexp.MustCompile("(?ms)^ *```go\n(.*?)^ *```$")
	undeclared = regexp.MustCompile(`^undefined: \w+$`)
)

// The code in the documentation and the examples of each release still compiles.
func TestExamples(t *testing.T) {
	t.Parallel()
	files := token.NewFileSet()
	var programs [][]*ast.File // The files of each program are compiled together.
	for i, v := range released {
		assumed := firstPreamble(t, released[i:])
		for name, text := range readFiles(t, v, "*.md", "docs/*.md", "docs/reference/*.md") {
			programs = append(programs, assumed.parsePage(t, files, v.name+"/"+name, text)...)
		}
		byDir := make(map[string][]*ast.File)
		for name, text := range readFiles(t, v, "example*_test.go", "*/example*_test.go") {
			dir := path.Dir(name)
			byDir[dir] = append(byDir[dir], assumed.parse(t, files, "//line "+v.name+"/"+name+":1\n"+text))
		}
		programs = slices.AppendSeq(programs, maps.Values(byDir))
	}
	imported := make(map[string]bool)
	for _, file := range slices.Concat(programs...) {
		for _, spec := range file.Imports {
			imported[strings.Trim(spec.Path.Value, `"`)] = true
		}
	}
	compiled, _ := head.root().load(t, slices.Collect(maps.Keys(imported))...)
	var broken []string
	for _, program := range programs {
		config := types.Config{Importer: compiled, Error: func(err error) {
			var problem types.Error
			_ = errors.As(err, &problem) // The type checker reports only this type.
			file := files.Position(problem.Pos).Filename
			switch {
			case problem.Soft: // A snippet may end before it uses a variable.
			case file == "", strings.HasPrefix(problem.Msg, "\t"): // The snippet redeclares a shared declaration.
			case strings.HasSuffix(file, "_test.go") && undeclared.MatchString(problem.Msg): // Another test file declares it.
			default:
				broken = append(broken, err.Error())
			}
		}}
		_, _ = config.Check("p", files, program, nil)
	}
	requireOnlyExceptions(t, broken)
}

// preambleFile has the constants with which a release compiled its own snippets.
const preambleFile = "tests/docs/docs_test.go"

// preamble has the imports, declarations and variables that Go snippets assume. They differ between releases: db is a
// *gorm.DB in some, and an *idempotency.DB in others.
type preamble struct {
	packages     string
	declarations string
	function     string
}

// firstPreamble returns the preamble of the first version that has preambleFile. The releases before that file existed
// assume the same names as the one that added it.
func firstPreamble(t *testing.T, versions []version) preamble {
	t.Helper()
	for _, v := range versions {
		if text, ok := readFiles(t, v, preambleFile)[preambleFile]; ok {
			return parsePreamble(t, text)
		}
	}
	t.Fatalf("neither %s nor a later release has %s", versions[0].name, preambleFile)
	return preamble{}
}

func parsePreamble(t *testing.T, text string) preamble {
	t.Helper()
	files := token.NewFileSet()
	file, err := parser.ParseFile(files, preambleFile, text, parser.SkipObjectResolution)
	requireNoError(t, err)
	// Imports are not resolved, so errors are expected.
	config := types.Config{IgnoreFuncBodies: true, Error: func(error) {}}
	checked, _ := config.Check("docs", files, []*ast.File{file}, nil)
	value := func(name string) string { return constant.StringVal(checked.Scope().Lookup(name).(*types.Const).Val()) }
	return preamble{packages: value("packages"), declarations: value("declarations"), function: value("function")}
}

// parsePage returns the files to compile for each Go block of a page. A test file in package main is compiled with the
// program that precedes it, and any other block with the preamble's declarations.
func (p preamble) parsePage(t *testing.T, files *token.FileSet, name, text string) (programs [][]*ast.File) {
	t.Helper()
	var mainFile *ast.File
	for _, at := range block.FindAllStringSubmatchIndex(text, -1) {
		line := fmt.Sprintf("\n//line %s:%d\n", name, 1+strings.Count(text[:at[2]], "\n"))
		code := text[at[2]:at[3]]
		snippet := p.parse(t, files, line+code)
		inPackageMain := strings.HasPrefix(code, "package main\n")
		testsProgram := inPackageMain && mainFile != nil && strings.Contains(code, "\nfunc Test")
		if testsProgram {
			programs = append(programs, []*ast.File{snippet, mainFile})
			continue
		}
		if inPackageMain {
			mainFile = snippet
		}
		shared := p.parse(t, files, p.declarations)
		shared.Name = snippet.Name
		programs = append(programs, []*ast.File{snippet, shared})
	}
	return programs
}

// parse parses text as a whole file, as declarations, or as statements.
func (p preamble) parse(t *testing.T, files *token.FileSet, text string) (file *ast.File) {
	t.Helper()
	var err error
	for _, whole := range []string{text, p.packages + text, p.packages + p.function + text + "}; panic(0) }"} {
		file, err = parser.ParseFile(files, "", whole, parser.SkipObjectResolution)
		if err == nil {
			return file
		}
	}
	t.Fatal(err)
	return nil
}
