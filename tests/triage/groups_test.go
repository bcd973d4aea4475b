package triage_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

func TestOneCauseIsOneGroup(t *testing.T) {
	t.Parallel()
	random := rand.New(rand.NewPCG(1, 2))
	text := func(alphabet string, length int) string {
		letters := make([]byte, length)
		for i := range letters {
			letters[i] = alphabet[random.IntN(len(alphabet))]
		}
		return string(letters)
	}
	const hex = "0123456789abcdef"
	const capitals = "ABCDEFGHIJKLMNOPQRSTUVWXYZ"
	for _, format := range []string{
		"order {n}: connection refused",
		"shipment {n}: the bank returned 503",
		`shipment "{n}": timeout`,
		"no such customer {n}",
		"ticket #{n} is closed, user_id={n}",
		`Post "http://10.0.0.7:8080/orders/{n}/receipt?try={hash}": EOF`,
		"read tcp 10.0.0.1:{port}->10.0.0.7:5432: connection reset after {n}ms",
		"charge {stripe} of {uuid}: status 402 (request {token})",
		"send {event} to {event}@example.com: 550 mailbox unavailable",
		"user{n} has no INV{n}",
		"StatusCode: 503, HostID: {base64}=, api error",
		"dial tcp [2001:db8::{n}:a]:443: refused",
		"order {n}: " + strings.Repeat("very ", 100) + "long {hash}",
		"订单A-{n}失败",
	} {
		var events []triage.Event
		for n := range 700 {
			id := text("abcdefghijk", 9)
			values := strings.NewReplacer("{n}", strconv.Itoa(n), "{port}", strconv.Itoa(40_000+n), "{event}", id, "{hash}", text(hex, 16),
				"{uuid}", text(hex, 8)+"-"+text(hex, 4)+"-4"+text(hex, 3)+"-"+text(hex, 4)+"-"+text(hex, 12),
				"{base64}", text(capitals+hex+"+/", 75),
				"{stripe}", "cus_"+text(capitals+strings.ToLower(capitals)+"0123456789", 14), "{token}", text(capitals+"234567", 26))
			events = append(events, triage.Event{Key: store.Key{EventID: id}, Error: values.Replace(format)})
		}
		if groups := triage.SummaryOf(events).Groups; len(groups) != 1 {
			t.Errorf("%s: got %d groups, such as %q and %q", format, len(groups), groups[0].Reason, groups[1].Reason)
		}
	}
}

func TestDifferentCausesAreDifferentGroups(t *testing.T) {
	t.Parallel()
	wantApart := func(a, b string) {
		first := triage.Event{Key: store.Key{EventID: "404"}, Error: a}
		second := triage.Event{Key: store.Key{EventID: "503"}, Error: b}
		if first.Group() == second.Group() {
			t.Errorf("%q and %q are in one group", a, b)
		}
	}
	for _, format := range []string{
		"%d", "order 7: %d", "send order: %d: failed", "status %d: failed", "StatusCode=%d", `{"status":%d}`, "HTTP %d: failed", "HTTP/1.1 %d: failed",
		"the bank returned %d: failed", "got %d from the bank", "unexpected %d", "charge the order (%d)", "POST /orders/7 -> %d", "http_%d", "stripe %d",
		"sendgrid %d: request failed", "POST https://bank.example/charges %d: failed",
	} {
		wantApart(fmt.Sprintf(format, 404), fmt.Sprintf(format, 503))
	}
	wantApart("failed (SQLSTATE 23505)", "failed (SQLSTATE 40P01)")
	wantApart("Error 1062", "Error 1213")
	wantApart("550 5.1.1 rejected", "550 5.7.1 rejected")
	wantApart("lookup sqs.us-east-1.amazonaws.com", "lookup email.us-east-1.amazonaws.com")
	wantApart("dial tcp [::1]:27017", "dial tcp [::1]:11211")
	wantApart("constraint orders_ibfk_1", "constraint users_ibfk_2")
	longQuery := strings.Repeat("column, ", 200)
	wantApart(longQuery+"(SQLSTATE 23505)", longQuery+"(SQLSTATE 40P01)")
	wantApart("exit status 1", "exit status 2")
	wantApart("dial tcp 10.0.0.1:5432: refused", "dial tcp 10.0.0.1:6379: refused")
	wantApart("address_line1 is empty", "address_line2 is empty")
	wantApart(`unsupported currency "XTS"`, `unsupported currency "XXX"`)
}

func TestActionOnAGroupChangesExactlyItsEvents(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.failMessages("a", "Order 1 to 10.0.0.7: 503", "b", "Order 2 to 10.0.0.7: 503", "c", "Order 3 to 10.0.0.7: 404", "d", "Order 4 to 10.0.0.7: 503 again")
		group := a.count(triage.Selection{Kinds: everything}).Groups[0]
		wantEqual(t, "the largest group", fmt.Sprint(group.Count, " ", group.Reason), "2 Order <id> to 10.0.0.7: 503")
		wantEqual(t, "the errors that contain its reason", a.count(triage.Selection{Kinds: everything, ErrorContains: group.Reason}).Total(), 3)

		a.wantDiscard(a.count(triage.Selection{Kinds: everything, Group: group.ID}).Confirmed, triage.Counts{Dead: 2})
		rest := a.count(triage.Selection{Kinds: everything}).Groups
		wantEqual(t, "the other groups", rest[0].Reason+", "+rest[1].Reason, "Order 3 to 10.0.0.7: 404, Order 4 to 10.0.0.7: 503 again")
	})
}

func panicInTransaction(tx *gorm.DB, m inbox.Message) error {
	if m.ID == "in GORM" {
		return tx.Transaction(nil)
	}
	if m.ID == "in the standard library" {
		return errors.New(strings.Repeat("x", -m.Attempt))
	}
	panic("no customer")
}

func TestErrorFilterIgnoresStackTraces(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		const storedByEarlierVersion = "the handler panicked: no customer\n\ngoroutine 409 [running]:\nmain.inTransaction()\n\t/src/call.go:409 +0x5e"
		a.failMessages("error", "unknown transaction", "earlier", storedByEarlierVersion)
		a.inbox.Handle("panics", panicInTransaction)
		for _, id := range []string{"in the handler", "in GORM", "in the standard library"} {
			requireNoError(t, a.inbox.Add(a.db, inbox.Message{Source: "panics", ID: id}))
		}
		requireNoError(t, a.inbox.RunOnce(a.ctx))
		for text, want := range map[string]int64{"transaction": 1, "409": 0, "running": 0, ".go": 0, "no customer": 2} {
			wantEqual(t, "the matches of "+text, a.count(triage.Selection{Kinds: everything, ErrorContains: text}).Total(), want)
		}

		const ownFrame = `^the handler panicked: .*\n\n.*\.panicInTransaction\n\t.*groups_test.go:\d+`
		for id, want := range map[string]string{
			"in the handler":          ownFrame + "$",
			"in GORM":                 ownFrame + `\n\nThe panic began in:\ngorm.io/`,
			"in the standard library": ownFrame + `\n\nThe panic began in:\nstrings.Repeat`,
		} {
			record, err := a.Load(a.ctx, store.Key{Source: "panics", EventID: id})
			requireNoError(t, err)
			if got := record.Messages[0].Error; !regexp.MustCompile(want).MatchString(got) {
				t.Errorf("got the error\n%s\nwant %s", got, want)
			}
		}
	})
}
