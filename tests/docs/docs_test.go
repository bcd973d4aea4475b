package docs

import (
	"crypto/rand"
	"errors"
	"fmt"
	"go/ast"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"os"
	osexec "os/exec"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"unicode"

	"github.com/jackc/pgx/v5"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
)

// documents are the texts of the Markdown files, by their paths from the repository's root.
func documents(t *testing.T) map[string]string {
	t.Helper()
	texts := make(map[string]string)
	for _, pattern := range []string{root + "/*.md", root + "/docs/*.md"} {
		files, err := filepath.Glob(pattern)
		requireNoError(t, err)
		for _, file := range files {
			text, err := os.ReadFile(file)
			requireNoError(t, err)
			texts[filepath.ToSlash(file)[len(root+"/"):]] = string(text)
		}
	}
	return texts
}

// block is a fenced block in a document.
type block struct{ file, place, text string }

var fenced = regexp.MustCompile("(?ms)^ *```(.*?)\n(.*?)^ *```$")

// blocks are those of a language, in any document.
func blocks(t *testing.T, language string) (found []block) {
	t.Helper()
	for file, text := range documents(t) {
		for _, at := range fenced.FindAllStringSubmatchIndex(text, -1) {
			b := block{file, fmt.Sprintf("%s:%d", file, 1+strings.Count(text[:at[4]], "\n")), text[at[4]:at[5]]}
			switch text[at[2]:at[3]] {
			case language:
				found = append(found, b)
			case "go", "sh", "sql", "mermaid", "text":
			default:
				t.Errorf("%s: a block of go, sh, sql, mermaid or text says which it is", b.place)
			}
		}
	}
	if len(found) == 0 {
		t.Fatalf("no document has a block of %s", language)
	}
	return found
}

// What a block without a package clause may use: these packages, types and variables.
const (
	packages = `package p
import ("context"; "crypto/sha256"; "database/sql"; "encoding/hex"; "encoding/json"; "errors"; "fmt"; "io/fs"; "log"; "log/slog"
"net/http"; "os"; "path"; "strings"; "sync"; "testing"; "time"; "gorm.io/driver/postgres"; "gorm.io/gorm"; "github.com/pressly/goose/v3"
"gorm.io/driver/mysql"; "github.com/DATA-DOG/go-sqlmock"
"github.com/gorm-idempotency/idempotency"; "github.com/gorm-idempotency/idempotency/doctor"; "github.com/gorm-idempotency/idempotency/gormtest"
"github.com/gorm-idempotency/idempotency/migrations"; "github.com/gorm-idempotency/idempotency/pipeline"
"github.com/gorm-idempotency/idempotency/tickets"; "github.com/gorm-idempotency/idempotency/webhook")
`
	declarations = packages + `
type Order struct { ID, Status string; Total int64; CustomerID uint }
type Payment struct { ID string }
type Event struct { ID, Type, OrderID string; Total int64; Events []Event; Raw []byte }
type Orders struct { db *gorm.DB }
func (*Orders) Create(context.Context, *Order) error { return nil }
type Outbox struct { ID uint; Topic, Payload string }
type Mailer interface { Send(context.Context, string) error }
type Charge struct { ID string }
type Bank interface { Charge(ctx context.Context, key string, amount int64) (Charge, error) }
type Message struct { ID string; Body []byte; Ack, Nack func(); Bury func(error) }
func verifyGateway(*http.Request, []byte) error { return nil }
func NewShop(*gorm.DB, *http.Client) *Orders { return nil }`
	function = `func _(ctx context.Context, gormDB, db, tx, other *gorm.DB, pool *sql.DB, keys *idempotency.DB, result *idempotency.Result,
err error, dsn string, event Event, order Order, orders *Orders, body []byte, resolver gorm.Plugin, mailer Mailer,
bank Bank, events []idempotency.Event, messages []Message, requireAdmin func(http.Handler) http.Handler,
mux *http.ServeMux, secret string, customer func(*http.Request) string, createOrder func(http.ResponseWriter, *http.Request),
w http.ResponseWriter, r *http.Request, t *testing.T) (_ error) { {`
)

func TestDocsGoBlocksCompile(t *testing.T) {
	t.Parallel()
	files := token.NewFileSet()
	compiled := imports(t, files)
	for _, b := range blocks(t, "go") {
		line := "\n//line " + b.place + "\n"
		file, err := parser.ParseFile(files, "", line+b.text, 0) // a file, or declarations, or statements
		if err != nil {
			file, err = parser.ParseFile(files, "", packages+line+b.text, 0)
		}
		if err != nil {
			file, err = parser.ParseFile(files, "", packages+function+line+b.text+"}; panic(0) }", 0)
		}
		if err != nil {
			t.Error(err)
			continue
		}
		shared, err := parser.ParseFile(files, "shared", declarations, 0)
		requireNoError(t, err)
		shared.Name = file.Name
		config := types.Config{Importer: compiled, Error: func(err error) {
			// Soft errors are of what is declared and not used: a block ends before its reader's code would. What a
			// block declares again is its own.
			var problem types.Error
			if errors.As(err, &problem) && !problem.Soft && files.Position(problem.Pos).Filename != "shared" && !strings.HasPrefix(problem.Msg, "\t") {
				t.Error(err)
			}
		}}
		_, _ = config.Check("p", files, []*ast.File{file, shared}, nil)
	}
}

// imports finds the packages that the library is made of.
func imports(t *testing.T, files *token.FileSet) types.Importer {
	t.Helper()
	output, err := osexec.CommandContext(t.Context(), "go", "list", "-export", "-deps", "-f", "{{.ImportPath}} {{.Export}}", root+"/...").Output()
	requireNoError(t, err)
	exports := make(map[string]string)
	for line := range strings.Lines(string(output)) {
		name, file, _ := strings.Cut(strings.TrimSpace(line), " ")
		exports[name] = file
	}
	return importer.ForCompiler(files, "gc", func(name string) (io.ReadCloser, error) { return os.Open(exports[name]) })
}

// notRun are the commands that take minutes, ask the network or run this test. .ci/run runs the demo, the tests and the
// benchmark, and TestReadmeMainPath in tests/stores runs the migration commands.
var notRun = regexp.MustCompile(`^(go get|go install|go tool idempotency|go test|go -C bench|go -C tests/system/storm|go run ./tests/mutants|goose|\.ci/run|go run ./cmd/idempotency demo)\b`)

func TestDocsCommandsRun(t *testing.T) {
	t.Parallel()
	for _, b := range blocks(t, "sh") {
		for line := range strings.Lines(b.text) {
			if notRun.MatchString(strings.TrimSpace(line)) {
				continue
			}
			command := osexec.CommandContext(t.Context(), "sh", "-c", line)
			command.Dir = root
			if output, err := command.CombinedOutput(); err != nil {
				t.Errorf("%s: %s%v\n%s", b.place, line, err, output)
			}
		}
	}
}

// Each block runs in a transaction that is rolled back, because roles belong to the whole server. One with parameters
// is prepared.
func TestDocsSQLRuns(t *testing.T) {
	t.Parallel()
	conn, err := pgx.Connect(t.Context(), gormtest.DSN(t))
	requireNoError(t, err)
	defer conn.Close(t.Context())
	for _, b := range blocks(t, "sql") {
		_, err := conn.Exec(t.Context(), `BEGIN; CREATE TABLE payments (event_id text); CREATE TABLE keys_of_backup (LIKE idempotency_keys);
			DO $$ BEGIN CREATE ROLE app_service; EXCEPTION WHEN duplicate_object THEN END $$`)
		requireNoError(t, err)
		if regexp.MustCompile(`\$[1-9]`).MatchString(b.text) {
			_, err = conn.Prepare(t.Context(), "", b.text)
		} else {
			_, err = conn.Exec(t.Context(), b.text)
		}
		if err != nil {
			t.Errorf("%s: %v", b.place, err)
		}
		_, err = conn.Exec(t.Context(), "ROLLBACK")
		requireNoError(t, err)
	}
}

// The rights that docs/migrations.md grants are all that the library needs, and each of them is needed.
func TestDocumentedRightsSuffice(t *testing.T) {
	t.Parallel()
	dsn := gormtest.DSN(t)
	admin := openDB(t, dsn)
	role := newRole(t, admin)
	mustExec(t, admin, "CREATE TABLE orders (event text NOT NULL)")
	mustExec(t, admin, "GRANT ALL ON orders TO "+role)
	for _, b := range blocks(t, "sql") {
		if b.file == "docs/migrations.md" && strings.HasPrefix(b.text, "GRANT") {
			mustExec(t, admin, strings.ReplaceAll(b.text, "app_service", role))
		}
	}
	db := openDBAs(t, dsn, role)
	use := func() error {
		event := rand.Text()
		_, first := idempotency.Do(db, "s", event, nil, placeOrder(event))
		_, again := idempotency.Do(db, "s", event, nil, placeOrder(event))
		return errors.Join(first, again, idempotency.CheckSchema(t.Context(), db), idempotency.Forget(t.Context(), db, "s", event))
	}
	requireNoError(t, use())
	for _, right := range []string{"SELECT", "INSERT", "UPDATE", "DELETE"} {
		mustExec(t, admin, "REVOKE "+right+" ON idempotency_keys FROM "+role)
		if use() == nil {
			t.Errorf("the right to %s is not needed", right)
		}
		mustExec(t, admin, "GRANT "+right+" ON idempotency_keys TO "+role)
	}
}

func TestDocumentedStatementsAreTheLibrarys(t *testing.T) {
	t.Parallel()
	words := func(text string) string { return strings.Join(strings.Fields(strings.ReplaceAll(text, `"`, "")), " ") }
	documented := words(documents(t)["docs/design.md"])
	statements := postgres.Render(store.Table{Name: store.DefaultTable})
	for _, statement := range []string{statements.Claim, statements.Lookup, statements.Complete} {
		if !strings.Contains(documented, words(statement)+";") {
			t.Errorf("docs/design.md does not have the statement\n%s", statement)
		}
	}
}

var (
	span     = regexp.MustCompile("`[^`\n]+`")
	link     = regexp.MustCompile(`\]\(([^)\s#]*)#?([^)\s]*)\)`)
	heading  = regexp.MustCompile(`(?m)^#+ +(.*)$`)
	fileName = regexp.MustCompile(`^[\w./-]+(\.go|\.sql|\.md|\.yml|[a-z]/)$`)
	testName = regexp.MustCompile(`^(Test|Fuzz|Benchmark|Example)[A-Z]\w*$`)
	goName   = regexp.MustCompile(`^(\w+\.)*[A-Z]\w*[a-z]\w*(\(.*\))?$`)
)

// Every file, heading, test and exported name that the documents mention is there.
func TestDocsNamesExist(t *testing.T) {
	t.Parallel()
	texts := documents(t)
	names := exportedNames(t)
	exists := func(file string) bool { _, err := os.Stat(path.Join(root, file)); return err == nil }
	if !exists("examples") {
		t.Skip("the published module lacks the folders that are modules of their own")
	}
	for file, text := range texts {
		text = fenced.ReplaceAllString(text, "")
		for _, found := range link.FindAllStringSubmatch(span.ReplaceAllString(text, ""), -1) {
			target := path.Join(path.Dir(file), found[1])
			if found[1] == "" {
				target = file
			}
			if !strings.HasPrefix(found[1], "https://") && (!exists(target) || found[2] != "" && !slices.Contains(anchors(texts[target]), found[2])) {
				t.Errorf("%s: a link leads nowhere: %s", file, found[0])
			}
		}
		for _, code := range span.FindAllString(text, -1) {
			code = strings.Trim(code, "`")
			switch {
			case fileName.MatchString(code) && !exists(code) && !exists(path.Join(path.Dir(file), code)):
				t.Errorf("%s: no file %s", file, code)
			case testName.MatchString(code) || goName.MatchString(code):
				code, _, _ = strings.Cut(code, "(")
				variable, member, qualified := strings.Cut(code, ".")
				if !names[code] && (!qualified || names[variable] || !names[member]) {
					t.Errorf("%s: no exported name %s", file, code)
				}
			}
		}
	}
}

// anchors are what GitHub calls a text's headings.
func anchors(text string) (found []string) {
	for _, title := range heading.FindAllStringSubmatch(text, -1) {
		found = append(found, strings.Map(func(r rune) rune {
			switch {
			case r == ' ':
				return '-'
			case r == '-' || r == '_' || unicode.IsLetter(r) || unicode.IsDigit(r):
				return unicode.ToLower(r)
			}
			return -1
		}, title[1]))
	}
	return found
}

// exportedNames are those of the packages that the documents speak of, each bare and behind its type and package, and
// the tests.
func exportedNames(t *testing.T) map[string]bool {
	t.Helper()
	names := map[string]bool{"DefaultTransactionTimeout": true} // of a newer GORM than the one in go.mod
	add := func(name string, behind ...string) {
		if token.IsExported(name) {
			names[name] = true
			for _, prefix := range behind {
				names[prefix+"."+name] = true
			}
		}
	}
	compiled := imports(t, token.NewFileSet())
	const module = "github.com/gorm-idempotency/idempotency"
	for _, name := range []string{
		module, module + "/doctor", module + "/gormtest", module + "/migrations", module + "/pipeline", module + "/tickets", module + "/webhook",
		module + "/internal/delivery", module + "/internal/txscope", module + "/internal/store/postgres", module + "/internal/store",
		"context", "database/sql/driver", "errors", "net/http", "sync", "time",
		"gorm.io/driver/postgres", "gorm.io/gorm", "github.com/DATA-DOG/go-sqlmock",
	} {
		imported, err := compiled.Import(name)
		requireNoError(t, err)
		names[imported.Name()] = true
		for _, name := range imported.Scope().Names() {
			add(name, imported.Name())
			for _, member := range members(imported.Scope().Lookup(name).Type()) {
				add(member, name, imported.Name()+"."+name)
			}
		}
	}
	requireNoError(t, filepath.WalkDir(root, func(name string, _ os.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(name, "_test.go") {
			return err
		}
		text, err := os.ReadFile(name)
		for _, found := range regexp.MustCompile(`(?m)^func ([A-Z]\w+)\(`).FindAllSubmatch(text, -1) {
			names[string(found[1])] = true
		}
		return err
	}))
	return names
}

// members are a type's fields and methods.
func members(of types.Type) (names []string) {
	if fields, ok := of.Underlying().(*types.Struct); ok {
		for field := range fields.Fields() {
			names = append(names, field.Name())
		}
	}
	if !types.IsInterface(of) {
		of = types.NewPointer(of)
	}
	for method := range types.NewMethodSet(of).Methods() {
		names = append(names, method.Obj().Name())
	}
	return names
}

// What the library exports is documented: each error, and each field and option of the configuration, but for what is
// deprecated.
func TestDocsAreComplete(t *testing.T) {
	t.Parallel()
	texts := documents(t)
	for name := range exportedNames(t) {
		for file, pattern := range map[string]string{
			"docs/handlers.md":      `^idempotency\.(Err\w+|\w+Error)$`,
			"docs/configuration.md": `^idempotency\.(?:(?:Config|SourceConfig|Observation|Digest)\.([A-Z]\w+)|(With[A-Z]\w+))$`,
		} {
			if regexp.MustCompile(pattern).MatchString(name) && !strings.Contains(name, "ForeignWrite") && !strings.Contains(texts[file], "`"+name[strings.LastIndex(name, ".")+1:]+"`") {
				t.Errorf("%s does not mention %s", file, name)
			}
		}
	}
}
