//go:build lint

package docs

import (
	"go/token"
	"go/types"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

var (
	codeSpan = regexp.MustCompile("`[^`\n]+`")
	fileName = regexp.MustCompile(`^[\w./-]+(\.go|\.sql|\.md|\.yml|[a-z]/)$`)
	testName = regexp.MustCompile(`^(Test|Fuzz|Benchmark|Example)[A-Z]\w*$`)
	goName   = regexp.MustCompile(`^(\w+\.)*[A-Z]\w*[a-z]\w*(\(.*\))?$`)
	testFunc = regexp.MustCompile(`(?m)^func ([A-Z]\w+)\(`)

	referenceLink = regexp.MustCompile("(\\[`[^`]+`\\])[^(:]")
	godocURL      = regexp.MustCompile(`https://pkg\.go\.dev/github\.com/gorm-idempotency/[^\s)]+`)
)

// Every file, test and exported name that the documents mention exists.
func TestDocsNamesExist(t *testing.T) {
	t.Parallel()
	if !fileExists("examples") {
		t.Skip("the published module lacks the nested modules")
	}
	names := exportedNames(t)
	for file, text := range documents(t) {
		prose := fencedBlock.ReplaceAllString(text, "")
		for _, code := range codeSpan.FindAllString(prose, -1) {
			code = strings.Trim(code, "`")
			switch {
			case fileName.MatchString(code) && !fileExists(code) && !fileExists(path.Join(path.Dir(file), code)):
				t.Errorf("%s: no file %s", file, code)
			case testName.MatchString(code) || goName.MatchString(code):
				name, _, _ := strings.Cut(code, "(")
				if !names.resolves(name) {
					t.Errorf("%s: no exported name %s", file, name)
				}
			}
		}
	}
}

// Every link into the godoc is defined, and leads to an existing package or name.
func TestGodocLinksResolve(t *testing.T) {
	t.Parallel()
	names := exportedNames(t)
	for file, text := range documents(t) {
		for _, match := range referenceLink.FindAllStringSubmatch(text, -1) {
			if !strings.Contains(text, "\n"+match[1]+": https://") {
				t.Errorf("%s: the link %s has no definition", file, match[1])
			}
		}
		for _, url := range godocURL.FindAllString(text, -1) {
			if name := strings.Replace(path.Base(url), "#", ".", 1); !names[name] {
				t.Errorf("%s: the godoc has no %s", file, name)
			}
		}
	}
}

// nameSet is a set of Go names, qualified or not.
type nameSet map[string]bool

// add adds a name if it is exported, both unqualified and with each qualifier.
func (s nameSet) add(name string, qualifiers ...string) {
	if !token.IsExported(name) {
		return
	}
	s[name] = true
	for _, qualifier := range qualifiers {
		s[qualifier+"."+name] = true
	}
}

// resolves reports whether the name is in the set, or selects a known field or method of a variable, as in tx.Create.
func (s nameSet) resolves(name string) bool {
	if s[name] {
		return true
	}
	qualifier, member, _ := strings.Cut(name, ".")
	isVariable := !s[qualifier]
	return isVariable && s[member]
}

// exportedNames returns the names of all tests, and the exported names of the packages that the documents refer to.
func exportedNames(t *testing.T) nameSet {
	t.Helper()
	names := nameSet{}
	compiled := newImporter(t, token.NewFileSet())
	const module = "github.com/gorm-idempotency/idempotency"
	for _, importPath := range []string{
		module, module + "/doctor", module + "/gormtest", module + "/migrations", module + "/pipeline", module + "/tickets", module + "/webhook",
		module + "/inbox", module + "/internal/delivery", module + "/internal/txscope", module + "/internal/store/postgres", module + "/internal/store",
		"context", "database/sql", "database/sql/driver", "errors", "fmt", "net/http", "regexp", "sync", "time",
		"gorm.io/driver/postgres", "gorm.io/gorm", "gorm.io/gorm/schema", "github.com/DATA-DOG/go-sqlmock",
	} {
		pkg, err := compiled.Import(importPath)
		requireNoError(t, err)
		names[pkg.Name()] = true
		for _, name := range pkg.Scope().Names() {
			names.add(name, pkg.Name())
			for _, member := range members(pkg.Scope().Lookup(name).Type()) {
				names.add(member, name, pkg.Name()+"."+name)
			}
		}
	}
	for _, name := range testNames(t) {
		names.add(name)
	}
	return names
}

// testNames returns the exported functions of the test files in all modules.
func testNames(t *testing.T) []string {
	t.Helper()
	var names []string
	requireNoError(t, filepath.WalkDir(root, func(file string, _ os.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(file, "_test.go") {
			return err
		}
		source, err := os.ReadFile(file)
		if err != nil {
			return err
		}
		for _, match := range testFunc.FindAllSubmatch(source, -1) {
			names = append(names, string(match[1]))
		}
		return nil
	}))
	return names
}

// members returns the names of a type's fields and methods.
func members(typ types.Type) []string {
	var names []string
	if fields, ok := typ.Underlying().(*types.Struct); ok {
		for field := range fields.Fields() {
			names = append(names, field.Name())
		}
	}
	if !types.IsInterface(typ) {
		typ = types.NewPointer(typ)
	}
	for method := range types.NewMethodSet(typ).Methods() {
		names = append(names, method.Obj().Name())
	}
	return names
}
