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

// What released documents and examples show compiles.
func TestExamples(t *testing.T) {
	t.Parallel()
	files := token.NewFileSet()
	packages, declarations, function := preamble(t, files)
	parse := func(text string) (file *ast.File) { // a file, declarations or statements
		var err error
		for _, whole := range []string{text, packages + text, packages + function + text + "}; panic(0) }"} {
			if file, err = parser.ParseFile(files, "", whole, parser.SkipObjectResolution); err == nil {
				return file
			}
		}
		t.Fatal(err)
		return nil
	}
	var programs [][]*ast.File // the files of each are compiled together
	for _, v := range released {
		for name, text := range read(t, v, "*.md", "docs/*.md") {
			for _, at := range block.FindAllStringSubmatchIndex(text, -1) {
				line := fmt.Sprintf("\n//line %s/%s:%d\n", v.name, name, 1+strings.Count(text[:at[2]], "\n"))
				shown, shared := parse(line+text[at[2]:at[3]]), parse(declarations)
				shared.Name = shown.Name
				programs = append(programs, []*ast.File{shown, shared})
			}
		}
		folders := make(map[string][]*ast.File)
		for name, text := range read(t, v, "example*_test.go", "*/example*_test.go") {
			folder := path.Dir(name)
			folders[folder] = append(folders[folder], parse("//line "+v.name+"/"+name+":1\n"+text))
		}
		programs = slices.AppendSeq(programs, maps.Values(folders))
	}
	imported := make(map[string]bool)
	for _, file := range slices.Concat(programs...) {
		for _, spec := range file.Imports {
			imported[strings.Trim(spec.Path.Value, `"`)] = true
		}
	}
	compiled, _ := imports(t, today, slices.Collect(maps.Keys(imported))...)
	var broken []string
	for _, program := range programs {
		config := types.Config{Importer: compiled, Error: func(err error) {
			var problem types.Error
			_ = errors.As(err, &problem) // it always is one
			file := files.Position(problem.Pos).Filename
			switch {
			case problem.Soft: // a block does not use a variable, since it ends before its reader's code would
			case file == "", strings.HasPrefix(problem.Msg, "\t"): // it declares what is shared again
			case strings.HasSuffix(file, "_test.go") && undeclared.MatchString(problem.Msg): // it is in another test file
			default:
				broken = append(broken, err.Error())
			}
		}}
		_, _ = config.Check("p", files, program, nil)
	}
	requireMeant(t, broken)
}

// preamble is what Go blocks use without declaring it. tests/docs/docs_test.go compiles today's with these constants.
func preamble(t *testing.T, files *token.FileSet) (packages, declarations, function string) {
	t.Helper()
	file, err := parser.ParseFile(files, "../../docs/docs_test.go", nil, parser.SkipObjectResolution)
	must(t, err)
	config := types.Config{IgnoreFuncBodies: true, Error: func(error) {}} // without what the file imports
	checked, _ := config.Check("docs", files, []*ast.File{file}, nil)
	value := func(name string) string { return constant.StringVal(checked.Scope().Lookup(name).(*types.Const).Val()) }
	return value("packages"), value("declarations"), value("function")
}
