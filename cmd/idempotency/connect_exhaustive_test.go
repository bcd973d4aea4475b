//go:build exhaustive

package main

import (
	"slices"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/dsn"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

func TestMySQLDSNWithThePortOfPostgreSQL(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	server, err := dsn.Parse(gormtest.DSN(t))
	if err != nil {
		t.Fatal(err)
	}
	network, address := pgconn.NetworkAddress(server.Host, server.Port)
	runSteps(t, "app@"+network+"("+address+")/shop", []step{{"", "stats", 1, "the DSN is for MySQL, but the server is PostgreSQL"}})
}

// A DSN can end up in any argument, and most errors quote their argument.
func TestMisplacedDSNIsNotPrinted(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		database := testdb.Of(t).DSN(t)
		testsql.Exec(t, database, keys(t, "shop", 0))
		closed := closedAddress(t)
		for _, misplaced := range []string{
			"postgres://app:secret@" + closed + "/shop?sslmode=disable",
			` "mysql://app:secret@` + closed + `/shop"`,
			"app:secret@tcp(" + closed + ")/shop",
			"host=127.0.0.1 password='secret x' dbname=shop",
		} {
			var cases []lookupCase
			for _, line := range []string{
				"show DSN", "show shop DSN", "show DSN evt_1", "show evt_1 --source=DSN", "show evt_1 --body DSN", "show -- --dsn DSN",
				"forget shop DSN", "forget DSN evt_1", "retain --retention 9d --yes --source DSN", "stats --table DSN", "sweep --source DSN",
				"list DSN", "list --source DSN", "list --failed --source DSN",
			} {
				c := lookupCase{status: 1, want: words("[redacted]", "use --dsn"), unwanted: words("secret")}
				for word := range strings.FieldsSeq(line) {
					c.args = append(c.args, strings.ReplaceAll(word, "DSN", misplaced))
				}
				if c.args[0] == "list" { // An empty list is not an error.
					c.status = 0
				}
				cases = append(cases, c)
			}
			runLookups(t, database, cases)
		}

		const storedID = "postgres://app:other@db/shop"
		testsql.Exec(t, database, testsql.InsertKeys(t, testsql.Key{Source: "shop", EventID: storedID, ClaimedAt: longAgo}))
		runSteps(t, database, []step{{"", "show shop " + storedID, 0, storedID}})
	})
}

func TestDSNWithQuotesAndClientParameters(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		testsql.Exec(t, dsn, durableCommits(t)+expiringKeys(t, "shop", 3, 7))
		steps := stepsFor(slices.Concat(readingCommands, writingCommands), 0, "")
		const postgresParameters = "&binary_parameters=yes&pool_max_conns=10&TimeZone=Asia/Shanghai"
		typed := perDatabase(t, dsn+postgresParameters, strings.Replace(dsn, "@tcp(", "@(", 1), dsn)
		runSteps(t, ` "`+typed+`"`+"\r\n", steps)
	})
}
