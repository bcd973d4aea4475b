package released

import (
	"encoding/json"
	"errors"
	"fmt"
	"go/ast"
	"go/constant"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"maps"
	"net"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/gormtest"
)

var block = regexp.MustCompile("(?ms)^ *```go\n(.*?)^ *```$")

// The quick start of the last release passes its own test, and replays a duplicate.
func TestQuickStart(t *testing.T) {
	t.Parallel()
	listener, err := net.Listen("tcp", "localhost:0")
	requireNoError(t, err)
	address := listener.Addr().String()

	dir := t.TempDir()
	program := filepath.Join(dir, "main.go")
	test := filepath.Join(dir, "main_test.go")
	binary := filepath.Join(dir, "shop")
	sources := mainFiles(t, "README.md")
	requireNoError(t, os.WriteFile(program, []byte(strings.ReplaceAll(sources[0], "localhost:8080", address)), 0o600))
	requireNoError(t, os.WriteFile(test, []byte(sources[1]), 0o600))
	runGo(t, ".", "test", program, test)
	runGo(t, ".", "build", "-o", binary, program)

	requireNoError(t, listener.Close())
	server := exec.CommandContext(t.Context(), binary)
	server.Env = append(os.Environ(), "DATABASE_URL="+gormtest.DSN(t))
	server.Stderr = t.Output()
	requireNoError(t, server.Start())
	t.Cleanup(func() { _ = server.Wait() }) // The end of the test's context kills it.

	for range 2 {
		curl := exec.Command("curl", "--disable", "--noproxy", "*", "--retry-connrefused", "--retry", "6", address+"/events/evt_1", "-d", "item=tea")
		response, err := output(curl)
		requireNoError(t, err)
		requireSame(t, `{"ID":1,"Item":"tea"}`, response)
	}
}

// The examples in the godoc of the last release print the same output. They replace those of the checkout.
func TestGodocExamples(t *testing.T) {
	t.Parallel()
	patterns := []string{"example*_test.go", "*/example*_test.go"}
	replacements := make(map[string]string)
	for name := range readFiles(t, head, patterns...) {
		replacements[filepath.Join(head.source, name)] = ""
	}
	examples, broken := compilingExamples(t, readFiles(t, lastRelease, patterns...))
	packages := make(map[string]bool)
	want := 0
	for name, text := range examples {
		replacement := filepath.Join(t.TempDir(), path.Base(name))
		requireNoError(t, os.WriteFile(replacement, []byte(text), 0o600))
		replacements[filepath.Join(head.source, name)] = replacement
		packages["./"+path.Dir(name)] = true
		want += strings.Count(text, "// Output:")
	}
	encoded, err := json.Marshal(map[string]any{"Replace": replacements})
	requireNoError(t, err)
	overlay := filepath.Join(t.TempDir(), "overlay.json")
	requireNoError(t, os.WriteFile(overlay, encoded, 0o600))

	args := []string{"test", "-overlay", overlay, "-count", "1", "-v", "-run", "^Example"}
	command := exec.CommandContext(t.Context(), "go", slices.AppendSeq(args, maps.Keys(packages))...)
	command.Dir = head.source
	printed, err := output(command)
	failed := regexp.MustCompile(`--- FAIL: Example\w*`).FindAllString(printed, -1)
	finished := len(failed) + strings.Count(printed, "--- PASS: Example")
	failedElsewhere := err != nil && len(failed) == 0
	if finished != want || want == 0 || failedElsewhere {
		t.Fatalf("%d examples have finished, want %d:\n%s%v", finished, want, printed, err)
	}
	t.Log(printed)
	requireOnlyExceptions(t, slices.Concat(broken, failed))
}

// compilingExamples returns the files without the examples that have type errors, and those errors. One such example would
// keep the others of its package from running.
func compilingExamples(t *testing.T, texts map[string]string) (remaining map[string]string, broken []string) {
	t.Helper()
	files := token.NewFileSet()
	packages := make(map[string][]*ast.File)
	for name, text := range texts {
		file, err := parser.ParseFile(files, name, text, parser.SkipObjectResolution)
		requireNoError(t, err)
		packages[path.Dir(name)] = append(packages[path.Dir(name)], file)
	}
	programs := slices.Collect(maps.Values(packages))
	problems := typeErrors(t, ".", files, programs...)

	remaining = maps.Clone(texts)
	for _, problem := range problems {
		example := exampleAt(slices.Concat(programs...), problem.Pos)
		if example == nil {
			continue // The go command reports the error, unless a test file of the checkout declares the missing name.
		}
		start := files.Position(example.Pos())
		end := files.Position(example.End())
		code := texts[start.Filename][start.Offset:end.Offset]
		remaining[start.Filename] = strings.Replace(remaining[start.Filename], code, "", 1)
		broken = append(broken, example.Name.Name+": "+problem.Msg)
	}
	return remaining, broken
}

// exampleAt returns the example that contains a position, or nil.
func exampleAt(files []*ast.File, position token.Pos) *ast.FuncDecl {
	for _, file := range files {
		for _, declaration := range file.Decls {
			function, isFunction := declaration.(*ast.FuncDecl)
			isExample := isFunction && strings.HasPrefix(function.Name.Name, "Example")
			if isExample && function.Pos() <= position && position < function.End() {
				return function
			}
		}
	}
	return nil
}

// The Go blocks in the manual of the last release compile. Most are excerpts, which cannot run.
func TestManualCompiles(t *testing.T) {
	t.Parallel()
	files := token.NewFileSet()
	assumed := parsePreamble(t, readFiles(t, lastRelease, preambleFile)[preambleFile])
	var programs [][]*ast.File // The files of each program are compiled together.
	for name, text := range readFiles(t, lastRelease, "*.md", "docs/*.md", "docs/reference/*.md") {
		programs = append(programs, assumed.parsePage(t, files, name, text)...)
	}
	requireOnlyExceptions(t, compile(t, ".", files, programs...))
}

// So does the program in the README of each integration.
func TestIntegrationProgramsCompile(t *testing.T) {
	t.Parallel()
	var broken []string
	for page := range readFiles(t, lastRelease, "contrib/*/README.md") {
		files := token.NewFileSet()
		file, err := parser.ParseFile(files, page, mainFiles(t, page)[0], parser.SkipObjectResolution)
		requireNoError(t, err)
		broken = append(broken, compile(t, path.Dir(page), files, []*ast.File{file})...)
	}
	requireOnlyExceptions(t, broken)
}

// mainFiles returns the Go blocks in package main on a page of the last release.
func mainFiles(t *testing.T, page string) (sources []string) {
	t.Helper()
	for _, match := range block.FindAllStringSubmatch(readFiles(t, lastRelease, page)[page], -1) {
		if strings.HasPrefix(match[1], "package main\n") {
			sources = append(sources, match[1])
		}
	}
	if len(sources) == 0 {
		t.Fatalf("%s has no program", page)
	}
	return sources
}

// runGo runs the go command in a directory of the checkout, and returns its output.
func runGo(t *testing.T, dir string, args ...string) string {
	t.Helper()
	command := exec.CommandContext(t.Context(), "go", args...)
	command.Dir = filepath.Join(head.source, dir)
	printed, err := output(command)
	if err != nil {
		t.Fatalf("go %s: %s%v", args[0], printed, err)
	}
	return printed
}

// compile returns the messages of typeErrors, each with its position.
func compile(t *testing.T, dir string, files *token.FileSet, programs ...[]*ast.File) (broken []string) {
	t.Helper()
	for _, problem := range typeErrors(t, dir, files, programs...) {
		broken = append(broken, problem.Error())
	}
	return broken
}

// typeErrors returns the type errors of programs, which import the packages of the checkout's module in dir.
func typeErrors(t *testing.T, dir string, files *token.FileSet, programs ...[]*ast.File) (problems []types.Error) {
	t.Helper()
	config := types.Config{Importer: newImporter(t, dir, slices.Concat(programs...)), Error: func(err error) {
		var problem types.Error
		_ = errors.As(err, &problem) // The type checker reports only this type.
		isUnused := problem.Soft     // An excerpt may end before it uses a variable.
		redeclaresPreamble := files.Position(problem.Pos).Filename == "" || strings.HasPrefix(problem.Msg, "\t")
		if !isUnused && !redeclaresPreamble {
			problems = append(problems, problem)
		}
	}}
	for _, program := range programs {
		_, _ = config.Check("p", files, program, nil)
	}
	return problems
}

// newImporter compiles the packages that the files import.
func newImporter(t *testing.T, dir string, files []*ast.File) types.Importer {
	t.Helper()
	imported := make(map[string]bool)
	for _, file := range files {
		for _, spec := range file.Imports {
			imported[strings.Trim(spec.Path.Value, `"`)] = true
		}
	}
	command := []string{"list", "-export", "-deps", "-f", "{{.ImportPath}} {{.Export}}"}
	exports := make(map[string]string)
	for line := range strings.Lines(runGo(t, dir, slices.AppendSeq(command, maps.Keys(imported))...)) {
		name, file, _ := strings.Cut(strings.TrimSpace(line), " ")
		exports[name] = file
	}
	open := func(name string) (io.ReadCloser, error) { return os.Open(exports[name]) }
	return importer.ForCompiler(token.NewFileSet(), "gc", open)
}

// preambleFile has the constants with which a release compiled its own snippets.
const preambleFile = "tests/docs/docs_test.go"

// preamble has the imports, declarations and variables that Go snippets assume.
type preamble struct {
	packages     string
	declarations string
	function     string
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

// parsePage returns each Go block of a page together with the preamble's declarations. It omits the files of TestQuickStart.
func (p preamble) parsePage(t *testing.T, files *token.FileSet, name, text string) (programs [][]*ast.File) {
	t.Helper()
	for _, at := range block.FindAllStringSubmatchIndex(text, -1) {
		code := text[at[2]:at[3]]
		if name == "README.md" && strings.HasPrefix(code, "package main\n") {
			continue
		}
		line := fmt.Sprintf("\n//line %s:%d\n", name, 1+strings.Count(text[:at[2]], "\n"))
		snippet := p.parse(t, files, line+code)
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
