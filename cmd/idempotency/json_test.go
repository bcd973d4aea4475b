package main

import (
	"bytes"
	"encoding/json"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

// An API that echoes a client's metadata can store deeply nested JSON.
func TestShowOutputIsProportionalToTheBody(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		body := strings.Repeat("[", 9990) + "4711" + strings.Repeat("]", 9990)
		testsql.Exec(t, dsn, testsql.InsertKeys(t, testsql.Key{Source: "api", EventID: "nested", ClaimedAt: longAgo, Status: 200, Body: body}))
		for _, args := range []string{"show api nested", "show api nested --json", "forget api nested --yes --json"} {
			var out bytes.Buffer
			status := run(t.Context(), append(strings.Fields(args), "--dsn", dsn), &out, &out)
			if limit := 3 * len(body); status != 0 || out.Len() > limit {
				t.Fatalf("%s: got status %d and %d bytes, want 0 and at most %d", args, status, out.Len(), limit)
			}
			if !strings.Contains(strings.Join(strings.Fields(out.String()), ""), body) {
				t.Errorf("%s: the output lacks part of the body", args)
			}
			if strings.HasSuffix(args, "--json") && !json.Valid(out.Bytes()) {
				t.Errorf("%s: the output is not valid JSON", args)
			}
		}
	})
}

func TestOutputEscapesDirectionOverrides(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const override = "\u202e"
		dsn := testdb.Of(t).DSN(t)
		testsql.Exec(t, dsn, expiringKeys(t, "a"+override+"b", 10, 7))
		var cases []lookupCase
		for _, args := range []string{"stats", "stats --json", "list --json", "show evt_1 --json", "sweep --dry-run"} {
			cases = append(cases, lookupCase{args: strings.Fields(args), want: words(`"a\u202eb"`), unwanted: words(override)})
		}
		runLookups(t, dsn, cases)
	})
}

// The deepest valid JSON would exceed the encoder's limit as part of the output.
func TestShowPrintsTheDeepestResponse(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		body := strings.Repeat("[", 10000) + strings.Repeat("]", 10000)
		stored := testsql.InsertKeys(t, testsql.Key{Source: "api", EventID: "nested", ClaimedAt: longAgo, Status: 200, Body: body})
		runSteps(t, testdb.Of(t).DSN(t), []step{{stored, "show api nested --json", 0, `"bytes": 20000,|"json": null,|"raw": "W1tb`}})
	})
}

// Other code may have written anything to the column of a response's header.
func TestPrintJSONRejectsInvalidRawJSON(t *testing.T) {
	t.Parallel()
	var out bytes.Buffer
	if err := printJSON(&out, storedResponse{Header: json.RawMessage("{")}); err == nil || out.Len() > 0 {
		t.Errorf("got %q and error %v, want only an error", &out, err)
	}
}

// The values that printJSON streams look as if json.Marshal had encoded them.
func FuzzPrintJSONMatchesMarshal(f *testing.F) {
	for _, body := range []string{
		"", "a", "\x00\x1b\xff", "\"\xff\"", "null", " 12 ", "1],[2", "{\"<a>\":\"&é😀\u2028\u009b\x7f\"}",
		`"\ud800 \u00E9 \/ \\"`, "{ \"a\" : [ ] ,\r\n\t\"a\" : { } }", `[[[[[[[[[[[1, {"a": 2}]]]]]]]]]]]`,
	} {
		f.Add([]byte(body))
	}
	f.Fuzz(func(t *testing.T, body []byte) {
		result := map[string]any{
			"é":     storedResponse{JSON: bodyAsJSON(body), Raw: body},
			"after": []messagePayload{{URL: string(body), JSON: bodyAsJSON(body), Raw: body}, {}},
		}
		want := string(sanitize.IndentJSON([]byte(canonjson.ASCII(result)))) + "\n"
		var got bytes.Buffer
		if err := printJSON(&got, result); err != nil || got.String() != want {
			t.Errorf("got %q and error %v, want %q", &got, err, want)
		}
	})
}

func TestBodyAsJSONLeavesRoomForTheOutputsNesting(t *testing.T) {
	t.Parallel()
	for depth, want := range map[int]bool{9996: true, 9997: false} {
		// A lone surrogate and a duplicate name must not end the count of levels.
		body := `{"a":"\ud800","a":` + strings.Repeat("[", depth-1) + strings.Repeat("]", depth-1) + "}"
		if got := bodyAsJSON([]byte(body)) != nil; got != want {
			t.Errorf("depth %d: got %t, want %t", depth, got, want)
		}
	}
}
