package gormtest

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/pipeline"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// openShopWith is openShop with a custom configuration.
func openShopWith(t testing.TB, server postgres.Config, settings gorm.Config, config idempotency.Config) *gorm.DB {
	t.Helper()
	settings.Logger = logger.Discard
	db, err := gorm.Open(postgres.New(server), &settings)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		pool, _ := db.DB()
		_ = pool.Close()
	})
	if err := errors.Join(db.Use(idempotency.New(config)), db.AutoMigrate(&idempotency.IdempotencyKey{})); err != nil {
		t.Fatal(err)
	}
	return createShopTables(t, db)
}

// A pipelined duplicate needs no transaction, so its statements show how the recorder's connections work.
func TestToolsPipelineLikeTheHandle(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	for _, pipelined := range []bool{false, true} {
		config, err := pgx.ParseConfig(DSN(t))
		if err != nil {
			t.Fatal(err)
		}
		openDB := sql.OpenDB
		if pipelined {
			openDB = pipeline.OpenDB
		}
		db := openShopWith(t, postgres.Config{Conn: openDB(stdlib.GetConnector(*config))}, gorm.Config{}, idempotency.Config{})
		recorded := Record(t, db)
		var sent int
		for range 3 {
			sent = len(recorded.Statements())
			if _, err := deliver(t.Context(), recorded.DB(), 0); err != nil {
				t.Fatal(err)
			}
		}
		duplicate := recorded.Statements()[sent:]
		if got := len(duplicate) == 1; got != pipelined {
			t.Errorf("pipelined is %t, but a duplicate sent %+v", pipelined, duplicate)
		}
	}
}

// The configuration of such a pool has only the inputs of pgx.Connect2. Its options choose the schema here.
func TestToolsKeepTheOptionsOfConnect2(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	options := stdlib.Options2{Connection: pgx.ConnectOptions2{AfterConnect: func(ctx context.Context, conn *pgx.Conn) error {
		_, err := conn.Exec(ctx, "SET search_path = shop")
		return err
	}}}
	for name, openDB := range map[string]func(driver.Connector) *sql.DB{"plain": sql.OpenDB, "pipelined": pipeline.OpenDB} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			open := func() *gorm.DB {
				dsn := EmptyDSN(t)
				if _, err := connect(t, dsn).Exec("CREATE SCHEMA shop"); err != nil {
					t.Fatal(err)
				}
				return openShopWith(t, postgres.Config{Conn: openDB(stdlib.GetConnector2(dsn, options))}, gorm.Config{}, idempotency.Config{})
			}
			for _, tool := range tools {
				tool(t, open(), deliver, WithEvents(2))
			}
			db := open()
			RequireSingleConn(t, db, func(db *gorm.DB) error {
				_, err := deliver(t.Context(), db, 0)
				return err
			})

			recorded := Record(t, db)
			var label string
			if err := recorded.DB().Raw("SHOW application_name").Scan(&label).Error; err != nil || label != recorded.id {
				t.Errorf("got the application name %q and error %v, want the recorder's ID", label, err)
			}
			if statements := recorded.Statements(); len(statements) != 1 {
				t.Errorf("got %+v, want no statement that sets up the connection", statements)
			}
		})
	}
}

func TestJournalLogsEveryChange(t *testing.T) {
	t.Parallel()
	db := openShop(t)
	execute := func(statement string) {
		t.Helper()
		if err := db.Exec(statement).Error; err != nil {
			t.Fatalf("%s: %v", statement, err)
		}
	}
	execute(`CREATE SCHEMA "Back office"; CREATE TABLE "Back office"."it's" (id int, doc json);
		CREATE TABLE parts (id int, text text) PARTITION BY LIST (id);
		CREATE TABLE parts_1 PARTITION OF parts FOR VALUES IN (1);
		CREATE FUNCTION quietly() RETURNS bigint LANGUAGE sql AS $$ INSERT INTO audits (id, text) VALUES (9, 'quiet') RETURNING id $$`)
	h := newHarness(t, db, nil, nil)
	defer h.close()
	outside := func(table string, rows int) string {
		return fmt.Sprintf("map[rows changed in %s outside the handler's transaction:%d]", table, rows)
	}
	for _, test := range []struct{ statement, wantCounts string }{
		{statement: "INSERT INTO audits (id, text) VALUES (7, 'a'), (8, 'b')", wantCounts: outside("audits", 2)},
		{statement: "UPDATE audits SET text = text", wantCounts: "map[]"},
		{statement: "UPDATE audits SET text = 'c' WHERE id = 7", wantCounts: outside("audits", 1)},
		{statement: "BEGIN; DELETE FROM audits; ROLLBACK", wantCounts: "map[]"},
		{statement: "SELECT quietly()", wantCounts: outside("audits", 1)},
		{statement: "UPDATE parts_1 SET id = 1; INSERT INTO parts_1 VALUES (1, 'p')", wantCounts: outside("parts", 1)},
		{statement: `INSERT INTO "Back office"."it's" VALUES (1, '{}')`, wantCounts: outside(`"Back office"."it's"`, 1)},
		{
			statement:  "INSERT INTO idempotency_keys (source, event_id, payload_digest) VALUES ('s', 'e', 'd'); DELETE FROM audits WHERE id = 7",
			wantCounts: "map[claimed keys:1 rows changed in audits:1]",
		},
		{statement: "UPDATE idempotency_keys SET response_status = 200", wantCounts: "map[]"},
	} {
		execute(test.statement)
		if got := fmt.Sprint(h.collectChanges().counts()); got != test.wantCounts {
			t.Errorf("%s: got %s, want %s", test.statement, got, test.wantCounts)
		}
	}
	requireFailure(t, "another test is using this database", func(test *fakeTest) { Hammer(test, db, deliver) })
}

// TimescaleDB copies a hypertable's trigger to its chunks, which inherit from it and can be in any schema. An event trigger does
// that here. The child of an ordinary table gets no copy.
func TestJournalWatchesChunksOnce(t *testing.T) {
	t.Parallel()
	db := openShop(t)
	var isSuperuser bool
	if err := db.Raw("SELECT rolsuper FROM pg_roles WHERE rolname = current_user").Scan(&isSuperuser).Error; err != nil {
		t.Fatal(err)
	}
	if !isSuperuser {
		t.Skip("only a superuser can create an event trigger: unset IDEMPOTENCY_TEST_DSN")
	}
	execute := func(statement string) {
		t.Helper()
		if err := db.Exec(statement).Error; err != nil {
			t.Fatalf("%s: %v", statement, err)
		}
	}
	execute(`CREATE SCHEMA chunks; CREATE TABLE chunks.first (id int); CREATE TABLE readings (id int);
		ALTER TABLE chunks.first INHERIT readings; CREATE TABLE chunks.second () INHERITS (readings);
		CREATE TABLE notes (id int); CREATE TABLE drafts () INHERITS (notes);
		CREATE FUNCTION copy_to_chunks() RETURNS event_trigger LANGUAGE plpgsql AS $$ DECLARE definition text; BEGIN
			FOR definition IN SELECT replace(pg_get_triggerdef(t.oid), 'public.readings', inhrelid::regclass::text)
				FROM pg_event_trigger_ddl_commands() JOIN pg_trigger t ON t.oid = objid JOIN pg_inherits ON inhparent = tgrelid
				WHERE tgrelid = 'readings'::regclass
			LOOP EXECUTE definition; END LOOP;
		END $$;
		CREATE EVENT TRIGGER copy_to_chunks ON ddl_command_end WHEN TAG IN ('CREATE TRIGGER') EXECUTE FUNCTION copy_to_chunks()`)
	h := newHarness(t, db, nil, nil)
	defer h.close()

	for table, want := range map[string]string{"chunks.first": "readings", "chunks.second": "readings", "drafts": "drafts"} {
		execute("INSERT INTO " + table + " VALUES (1)")
		wantCounts := "map[rows changed in " + want + " outside the handler's transaction:1]"
		if got := fmt.Sprint(h.collectChanges().counts()); got != wantCounts {
			t.Errorf("%s: got %s, want %s", table, got, wantCounts)
		}
	}
}

// startEmptyServer starts a server that responds with no body and closes the connection. Closing any httptest.Server
// also closes the idle connections of http.DefaultTransport, which can fail a parallel test's keep-alive request.
func startEmptyServer(t *testing.T) *httptest.Server {
	t.Helper()
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Connection", "close")
	}))
	t.Cleanup(server.Close)
	return server
}

// Writes outside a handler's transaction and HTTP calls are reported once per source line, unless they are exempt.
func TestRecorderFindsSideEffects(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	server := startEmptyServer(t)
	call := func(r *Recorder) error {
		response, err := (&http.Client{Transport: r.Transport(nil)}).Get(server.URL + "/send?token=secret")
		if err != nil {
			return err
		}
		return response.Body.Close()
	}
	for name, test := range map[string]struct {
		sideEffect func(r *Recorder) error
		want       string
	}{
		"a write on a bare *sql.DB": {
			sideEffect: func(r *Recorder) error {
				_, err := r.pool.Exec("INSERT INTO audits (text) VALUES ('paid')")
				return err
			},
			want: "outside the transaction of event shop evt_0.*INSERT INTO audits .*at .*tools_test.go:[0-9]+",
		},
		"a write with WithoutScope": {
			sideEffect: func(r *Recorder) error {
				return writeAudit(r.DB().WithContext(idempotency.WithoutScope(t.Context())), "paid")
			},
			want: `INSERT INTO "audits" .*at .*handlers_test.go:[0-9]+`,
		},
		"an e-mail": {sideEffect: call, want: "GET " + server.URL + `/send\s+at .*tools_test.go:[0-9]+.*AfterCommit`},
		"a read": {
			sideEffect: func(r *Recorder) error { return r.pool.QueryRow("SELECT 1").Err() },
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			run := func(tb testing.TB, opts ...Option) {
				r := Record(tb, openShop(t), opts...)
				_, err := beforePaying(func(_ context.Context, _, tx *gorm.DB, _ int) error {
					for range 2 {
						if err := test.sideEffect(r); err != nil {
							return err
						}
					}
					return idempotency.AfterCommit(tx, func(context.Context) { _ = call(r) }) // The key is no longer held.
				})(t.Context(), r.DB(), 0)
				if err != nil {
					t.Error(err)
				}
			}
			requireFailure(t, test.want, func(fake *fakeTest) { run(fake) })
			run(t, WithExempt("audits", "127.0.0.1"))
		})
	}
}

func TestRecorderListsHTTPCallsWithoutTheirQuery(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	server := startEmptyServer(t)
	r := Record(t, openShop(t), WithExempt("127.0.0.1"))
	_, err := idempotency.Do(r.DB(), "shop", "evt_0", nil, func(*gorm.DB) error {
		response, err := (&http.Client{Transport: r.Transport(nil)}).Get(server.URL + "/send?token=secret")
		if err != nil {
			return err
		}
		return response.Body.Close()
	})
	isCall := func(s Statement) bool { return s.Text == "GET "+server.URL+"/send" && s.Beside == "shop evt_0" }
	if err != nil || !slices.ContainsFunc(r.Statements(), isCall) {
		t.Errorf("got %+v and error %v, want a GET of /send while the key is held", r.Statements(), err)
	}
}

// The handler also sends the same SQL correctly, inside its transaction. The failure must not blame that line.
func TestFailureNamesTheOffendingLine(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	const insert = "INSERT INTO audits (text) VALUES ('paid')"
	var wrongLine string
	writeOutside := func(db *gorm.DB) (line string, err error) {
		return userCaller(), db.Exec(insert).Error // Both calls must be on one line.
	}
	test := &fakeTest{}
	test.run(func() {
		CrashPoints(test, openShop(t), beforePaying(func(ctx context.Context, db, tx *gorm.DB, _ int) (err error) {
			insideErr := tx.Exec(insert).Error
			wrongLine, err = writeOutside(db.WithContext(idempotency.WithoutScope(ctx)))
			return errors.Join(insideErr, err)
		}))
	})
	if len(test.errors) != 1 || !strings.Contains(test.errors[0], "at "+wrongLine) {
		t.Errorf("got failures %q, want one that names %s", test.errors, wrongLine)
	}
}

// A recorder logs every statement with its source line.
func TestRecorderLogsStatements(t *testing.T) {
	t.Parallel()
	r := Record(t, openShop(t))
	if _, err := deliver(t.Context(), r.DB(), 0); err != nil {
		t.Fatal(err)
	}
	var verbs []string
	for _, s := range r.Statements() {
		verbs = append(verbs, strings.Fields(s.Text)[0])
		if !strings.Contains(s.Caller, "_test.go:") {
			t.Errorf("%s: got caller %q, want a test file", s.Text, s.Caller)
		}
	}
	want := []string{"BEGIN", "INSERT", "INSERT", "UPDATE", "UPDATE", "COMMIT"}
	if !slices.Equal(verbs, want) {
		t.Errorf("got %q, want %q", verbs, want)
	}
}

func TestAssertions(t *testing.T) {
	t.Parallel()
	db := openShop(t)
	RequireNoKey(t, db, "shop", "evt_0")
	requireFailure(t, "key shop evt_0: .*want a claimed key", func(test *fakeTest) { RequireKey(test, db, "shop", "evt_0") })
	for replayed := range 2 {
		result, err := idempotency.Do(db, "shop", "evt_0", nil, pay(0))
		want := ""
		if replayed == 0 {
			want = "want a replay"
		}
		requireFailure(t, want, func(test *fakeTest) { RequireReplayed(test, result, err) })
	}
	requireFailure(t, "try again.*want a replay", func(test *fakeTest) { RequireReplayed(test, nil, errTry) })
	requireFailure(t, "key shop evt_0: .*want none", func(test *fakeTest) { RequireNoKey(test, db, "shop", "evt_0") })

	claimed := RequireKey(t, db, "shop", "evt_0").ClaimedAt
	aged := AgeKeys(t, db, time.Hour)
	key := RequireKey(t, db, "shop", "evt_0")
	if aged != 1 || claimed.Sub(key.ClaimedAt) != time.Hour || !key.CompletedAt.Equal(key.ClaimedAt) {
		t.Errorf("got %d keys, claimed at %v and completed at %v; want 1, both an hour before %v", aged, key.ClaimedAt, key.CompletedAt, claimed)
	}
	requireFailure(t, `a second connection .*SELECT \* FROM "payments"\s+at .*tools_test.go`, func(test *fakeTest) {
		RequireSingleConn(test, db, func(db *gorm.DB) error {
			return db.Transaction(func(*gorm.DB) error { return db.Find(&[]payment{}).Error })
		})
	})
	requireFailure(t, "the code under test failed", func(test *fakeTest) {
		RequireSingleConn(test, db, func(db *gorm.DB) error { return db.Exec("SELECT pg_sleep(60)").Error }, WithTimeout(time.Millisecond))
	})
}

// Each attempt of an event is a duplicate, if the digest ignores Stripe's count of pending deliveries.
func TestFixturesAreEvents(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	db := openShopWith(t, postgres.Config{DSN: DSN(t)}, gorm.Config{}, idempotency.Config{Digest: idempotency.JSONDigest("/pending_webhooks")})
	for _, fixture := range []func(event, attempt int) Fixture{
		Stripe, func(event, _ int) Fixture { return GitHub(event) }, func(event, _ int) Fixture { return Shopify(event) },
	} {
		for event := range 2 {
			for attempt := range 2 {
				f := fixture(event, attempt+1)
				result, err := idempotency.Do(db, f.Source, f.EventID, f.Body, nothing)
				if err != nil || result.Replayed != (attempt == 1) {
					t.Errorf("%s %s, attempt %d: got %+v, %v; want only the second to be a replay", f.Source, f.EventID, attempt, result, err)
				}
			}
		}
	}
}

func TestFixtureWithoutHeaderIsSigned(t *testing.T) {
	t.Parallel()
	body := []byte(`{"id":"evt_1"}`)
	request := Fixture{Source: "stripe", Body: body}.Request("whsec_test")
	if err := webhook.Stripe("whsec_test").Verify(request.Header, body); err != nil {
		t.Error(err)
	}
}

// The compiler inlines small functions, and names the function literals in them after the caller.
func TestInlinedLibraryCodeIsNotAUserFrame(t *testing.T) {
	t.Parallel()
	for file, want := range map[string]bool{moduleDir + "gormtest/record.go": true, "/shop/pay.go": false} {
		if got := isInfrastructure(runtime.Frame{Function: "example.org/shop.Pay.(*Recorder).Transport.func1", File: file}); got != want {
			t.Errorf("isInfrastructure in %s: got %t, want %t", file, got, want)
		}
	}
}

// The module tests/gen has real queries. But they are inside this module's directory, whose frames are never the user's.
func TestUserPositionSkipsOnlyTheQueriesOfGen(t *testing.T) {
	t.Parallel()
	create := runtime.Frame{Function: "gorm.io/gorm.(*DB).Create", File: "/mod/gorm/finisher_api.go", Line: 1}
	gen := runtime.Frame{Function: "gorm.io/gen.(*DO).Create", File: "/mod/gen/do.go", Line: 2}
	query := runtime.Frame{Function: "example.org/shop/query.noteDo.Create", File: "/shop/query/notes.gen.go", Line: 3}
	otherGenerator := runtime.Frame{Function: "example.org/shop/store.Add", File: "/shop/store/store.gen.go", Line: 4}
	handler := runtime.Frame{Function: "example.org/shop.Pay", File: "/shop/pay.go", Line: 5}
	for _, c := range []struct {
		stack []runtime.Frame
		want  string
	}{
		{[]runtime.Frame{create, gen, handler}, "/shop/pay.go:5"},
		{[]runtime.Frame{create, gen, query, query, handler}, "/shop/pay.go:5"},
		{[]runtime.Frame{create, gen, query, otherGenerator, handler}, "/shop/store/store.gen.go:4"},
		{[]runtime.Frame{create, otherGenerator, handler}, "/shop/store/store.gen.go:4"},
	} {
		if got := gormconn.LineOutside(slices.Values(c.stack), isInfrastructure); got != c.want {
			t.Errorf("got %s, want %s for %v", got, c.want, c.stack)
		}
	}
}
