package gormtest

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgproto3"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"
)

// CrashPoints delivers events whose connection breaks on the way, at each request to the database in turn: before the
// server sees it, and after the server has carried it out, when its reply is lost. So the transaction ends before and
// after the claim, after each statement of the handler, before the answer is stored, before COMMIT, and after COMMIT
// when nobody knows. Each event is then delivered again, as its sender would, and the test fails unless
//
//   - the delivery that met the crash returned an error, or its key was committed;
//   - the next one succeeds, and the one after that gets the same answer and changes nothing;
//   - some event changes a row or gets an answer by Respond, unless [WithoutRows] says that none is meant to;
//   - the same number of rows changed as for an event without a crash, together with the key and outside of its
//     transaction.
//
// So it finds what survives a rollback, such as a write on another connection, and what is lost after the commit, such
// as a write that only the first delivery makes. If that may be lost, name its table by [WithExempt]. Everything else
// is as for [Hammer].
func CrashPoints(t testing.TB, db *gorm.DB, deliver Deliver, opts ...Option) {
	t.Helper()
	tr := newTrial(t, db, deliver, opts)
	defer tr.close()
	var whole effect
	for event := range 2 { // the second one is what others are compared with, since the first may find tables empty
		var answer string
		answer, whole = tr.first(event)
		tr.again(event, answer)
		if event == 1 {
			tr.requireChange(answer)
		}
	}
	const most = 200 // requests of a delivery: more are a loop, or a test that takes too long
	event := 2
	for request := 1; request <= most; request++ {
		for _, after := range []bool{false, true} {
			if !tr.survives(event, &crash{in: request, after: after}, whole.counts()) {
				t.Logf("gormtest: %d crashes, and one effect each", event-2)
				return
			}
			event++
		}
	}
	t.Fatalf("gormtest: a delivery makes more than %d requests to the database", most)
}

// crash is a plan to break a connection, once.
type crash struct {
	in    int    // so many requests
	after bool   // the server has carried the request out
	at    string // the request that it happened to
}

// survives delivers one event with a crash and then without. reached is false if the delivery has no such request.
func (tr *trial) survives(event int, c *crash, whole map[string]int) (reached bool) {
	tr.t.Helper()
	tr.plan(c)
	// What GORM says about a crash would bury what the test says.
	answer, err := tr.deliver(tr.db.Session(&gorm.Session{Logger: logger.Discard}), event)
	tr.plan(nil)
	if isFault(err) {
		tr.t.Fatalf("gormtest: the delivery of event %d failed, whose connection broke %s: %v", event, c.at, err)
	}
	if c.at == "" {
		return false
	}
	done := tr.effect()
	if err == nil && len(done.keys()) == 0 {
		tr.t.Fatalf("gormtest: event %d was answered as a success, and nothing of it is committed, since the connection broke %s: "+
			"answer only when Do has returned without an error", event, c.at)
	}
	next := tr.mustDeliver(event, "delivered again after the connection had broken "+c.at)
	if err == nil {
		tr.requireSame(event, answer, next)
	}
	done = append(done, tr.effect()...)
	got := done.counts()
	for _, what := range slices.Sorted(maps.Keys(merged(got, whole))) {
		if got[what] != whole[what] {
			tr.t.Fatalf("gormtest: event %d, whose connection broke %s and which was delivered again, changed %d %s, and an event without a crash %d: %s%s",
				event, c.at, got[what], what, whole[what], advice(what, got[what] > whole[what]), tr.describe(done))
		}
	}
	tr.again(event, next)
	return true
}

func merged(a, b map[string]int) map[string]int {
	all := maps.Clone(a)
	maps.Copy(all, b)
	return all
}

func advice(what string, more bool) string {
	switch {
	case !strings.HasSuffix(what, outside):
		return "a handler must not remember outside of the database what it has done, and events must find all that they need, such as stock"
	case more:
		return "the rollback did not undo it: write inside the handler, by GORM and with the handler's context"
	}
	return "what follows the commit is lost in a crash, since the event is a replay from then on: write it inside the handler; a table for which " +
		"that may be so is for WithExempt"
}

func (r *Recorder) plan(c *crash) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.crash = c
}

// crashes reports whether this request is the one at which the connection is to break.
func (r *Recorder) crashes() *crash {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.crash == nil {
		return nil
	}
	if r.crash.in--; r.crash.in != 0 {
		return nil
	}
	when, last := "before", r.statements[len(r.statements)-1]
	if r.crash.after {
		when = "after"
	}
	r.crash.at = fmt.Sprintf("%s %s (%s)", when, shorten(last.Text), last.Caller)
	return r.crash
}

// wire is what pgx sends to the server and reads from it, in the clear.
type wire struct {
	io.Reader
	io.Writer

	recorder *Recorder
	lost     bool // the next reply does not arrive
}

func (r *Recorder) frontend(from io.Reader, to io.Writer) *pgproto3.Frontend {
	w := &wire{Reader: from, Writer: to, recorder: r}
	return pgproto3.NewFrontend(w, w)
}

var errBroken = errors.New("gormtest broke the connection")

func (w *wire) Write(messages []byte) (int, error) {
	if executes(messages) {
		if c := w.recorder.crashes(); c != nil {
			if !c.after {
				return 0, errBroken
			}
			w.lost = true
		}
	}
	return w.Writer.Write(messages)
}

func (w *wire) Read(p []byte) (int, error) {
	if !w.lost {
		return w.Reader.Read(p)
	}
	// The server has carried the request out when it says that it is ready for the next one: Z, the length, and a byte.
	var end []byte
	for !strings.HasPrefix(string(end), "Z\x00\x00\x00\x05") {
		n, err := w.Reader.Read(p)
		if err != nil {
			return 0, err
		}
		end = append(end, p[:n]...)
		end = end[max(0, len(end)-6):]
	}
	return 0, errBroken
}

// executes reports whether messages carry a statement out, as Query and Execute do. Preparing one is no step of a
// delivery.
func executes(messages []byte) bool {
	for len(messages) > 5 && messages[0] != 0 { // the first message of a connection has no type
		if messages[0] == 'Q' || messages[0] == 'E' {
			return true
		}
		messages = messages[min(len(messages), 1+int(binary.BigEndian.Uint32(messages[1:]))):]
	}
	return false
}
