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
	packages, declarations, function := preamble(t, files)
	parse := func(text string) (file *ast.File) { // The text is a whole file, declarations or statements.
		var err error
		for _, whole := range []string{text, packages + text, packages + function + text + "}; panic(0) }"} {
			file, err = parser.ParseFile(files, "", whole, parser.SkipObjectResolution)
			if err == nil {
				return file
			}
		}
		t.Fatal(err)
		return nil
	}
	var programs [][]*ast.File // The files of each program are compiled together.
	for _, v := range released {
		for name, text := range readFiles(t, v, "*.md", "docs/*.md") {
			for _, at := range block.FindAllStringSubmatchIndex(text, -1) {
				line := fmt.Sprintf("\n//line %s/%s:%d\n", v.name, name, 1+strings.Count(text[:at[2]], "\n"))
				snippet := parse(line + text[at[2]:at[3]])
				shared := parse(declarations)
				shared.Name = snippet.Name
				programs = append(programs, []*ast.File{snippet, shared})
			}
		}
		byDir := make(map[string][]*ast.File)
		for name, text := range readFiles(t, v, "example*_test.go", "*/example*_test.go") {
			dir := path.Dir(name)
			byDir[dir] = append(byDir[dir], parse("//line "+v.name+"/"+name+":1\n"+text))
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

// preamble returns the imports and declarations that Go snippets assume. tests/docs/docs_test.go compiles the current
// snippets with the same constants.
func preamble(t *testing.T, files *token.FileSet) (packages, declarations, function string) {
	t.Helper()
	file, err := parser.ParseFile(files, "../../docs/docs_test.go", nil, parser.SkipObjectResolution)
	requireNoError(t, err)
	// Imports are not resolved, so errors are expected.
	config := types.Config{IgnoreFuncBodies: true, Error: func(error) {}}
	checked, _ := config.Check("docs", files, []*ast.File{file}, nil)
	value := func(name string) string { return constant.StringVal(checked.Scope().Lookup(name).(*types.Const).Val()) }
	return value("packages"), value("declarations"), value("function")
}
