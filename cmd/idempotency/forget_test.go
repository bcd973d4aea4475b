package main

import (
	"io"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

// On a terminal, forget asks for confirmation and deletes the key only after a yes.
func TestForgetAsksForConfirmation(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		testsql.Exec(t, dsn, keys(t, "shop", 0))
		for _, c := range []struct{ input, want string }{
			{"\n", "nothing was changed"},
			{"n\n", "nothing was changed"},
			{"y\n", ""},
			{"y\n", "was not found"},
		} {
			command := newForget()
			command.SetArgs([]string{"shop", "evt_1", "--dsn", dsn})
			command.SetIn(strings.NewReader(c.input))
			command.SetOut(io.Discard)
			command.SetErr(io.Discard)
			err := command.ExecuteContext(t.Context())
			matches := err == nil
			if c.want != "" {
				matches = err != nil && strings.Contains(err.Error(), c.want)
			}
			if !matches {
				t.Errorf("%q: got %v, want %q", c.input, err, c.want)
			}
		}
	})
}

func TestForgetDeletesOnlyTheExactKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		receiver{t: t, db: testsql.Open(t, dsn)}.github("guid", "4711")
		suggestion := words("idempotency forget github 'guid 4711'\n", "nothing was deleted")
		runLookups(t, dsn, []lookupCase{
			{args: words("forget", "github", "guid", "--yes"), status: 1, want: suggestion},
			{args: words("forget", "github", "guid 4711 ", "--yes"), status: 1, want: suggestion},
			{args: words("forget", "github\n", "guid 4711", "--yes"), status: 1, want: suggestion},
			{args: words("forget", "github", "4711", "--yes"), status: 1,
				want: words("was not found"), unwanted: words("idempotency forget")},
			{args: words("forget", "GitHub", "guid 4711", "--yes"), status: 1, want: words(`Did you mean "github"?`)},
			{args: words("forget", "", "guid 4711", "--yes"), status: 1, want: words("the source is empty")},
			{args: words("forget", "guid 4711", "--yes"), status: 1, want: words("requires both SOURCE and ID")},
			{args: words("forget", "github", "guid", "4711", "--yes"), status: 1, want: words("quote an ID that contains spaces")},
			{args: words("forget", "github", "guid 4711", "--yes"), want: words("Deleted the key")},
		})
	})
}
