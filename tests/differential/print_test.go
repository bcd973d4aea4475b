package differential

import (
	"fmt"
	"go/format"
	"go/parser"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

var (
	entryCode = map[entryPoint]string{
		viaDo:                 "do(db, %d, func(tx *gorm.DB) error {%s})",
		viaDoBatch:            "doBatch(db, %d, func(tx *gorm.DB) error {%s})",
		viaCallersTransaction: "inCallersTransaction(db, func(tx *gorm.DB) error {\nreturn do(tx, %d, func(tx *gorm.DB) error {%s})\n})",
	}
	handleCode = map[handle]string{
		innermostTx:      "tx",
		handlerTx:        "handlerTx",
		outermostTx:      "outermostTx",
		store:            "db",
		storeWithContext: "db.WithContext(handlerTx.Statement.Context)",
	}
	endingCode = map[ending]string{
		returnsNil:   "return nil",
		returnsError: "return errStep",
		returnsSkip:  "return idempotency.ErrSkip",
		panics:       "panic(errStep)",
	}
)

// String returns the program as Go code, in which db has the plugin.
func (p program) String() string {
	body := p.body.handlerCode()
	if p.body.contains(func(s step) bool { return s.handle == outermostTx }) {
		body = "\noutermostTx := tx" + body
	}
	code := fmt.Sprintf(entryCode[p.entry], outermostEvent, body)
	if p.settings != (settings{}) {
		code = fmt.Sprintf("// db has the settings %+v.\n%s", p.settings, code)
	}
	formatted, err := format.Source([]byte(code))
	if err != nil {
		return code
	}
	return string(formatted)
}

// handlerCode is code for the body of a handler.
func (b block) handlerCode() string {
	if b.usesHandlerTx() {
		return "\nhandlerTx := tx" + b.code()
	}
	return b.code()
}

// usesHandlerTx ignores the bodies of inner handlers, which declare their own.
func (b block) usesHandlerTx() bool {
	return slices.ContainsFunc(b.steps, func(s step) bool {
		bodyUsesIt := s.operation != innerCall && s.body.usesHandlerTx()
		return s.handle == handlerTx || s.handle == storeWithContext || bodyUsesIt
	})
}

func (b block) code() string {
	var code strings.Builder
	for _, s := range b.steps {
		fmt.Fprintf(&code, "\n// Step %d.\n%s", s.id, s.code())
	}
	fmt.Fprintf(&code, "\n%s\n", endingCode[b.ending])
	return code.String()
}

func (s step) code() string {
	body := s.body.code()
	if s.operation == innerCall {
		body = s.body.handlerCode()
	}
	variables := map[string]string{
		"db":        handleCode[s.handle],
		"id":        strconv.Itoa(s.id),
		"key":       strconv.Itoa(s.key),
		"savepoint": s.savepoint(),
		"body":      body,
	}
	expression := os.Expand(s.operation.code, func(name string) string { return variables[name] })

	endsInPanic := func(s step) bool { return s.body.ending == panics }
	mayPanic := endsInPanic(s) || s.body.contains(endsInPanic)
	switch {
	case !s.ignoresError:
		return "if err := " + expression + "; err != nil {\nreturn err\n}"
	case mayPanic:
		return "_ = recovered(func() error {\nreturn " + expression + "\n})"
	default:
		return "_ = " + expression
	}
}

func TestProgramsPrintAsGo(t *testing.T) {
	t.Parallel()
	for seed := range uint64(defaultProgramCount) {
		code := generate(seed, testdb.Of(t)).String()
		if _, err := parser.ParseExpr(code); err != nil {
			t.Fatalf("seed %d: %v\n%s", seed, err, code)
		}
	}
}
