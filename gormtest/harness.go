package gormtest

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// goroutineGrace is how long the goroutines that a delivery started may outlive it.
const goroutineGrace = 5 * time.Second

// harness runs the code under test for [Hammer] and [CrashPoints]. Its recorder logs what the code sends, and its
// journal what changes in the database.
type harness struct {
	*Recorder

	codeUnderTest Deliver
	journal       journal

	// changedRows counts the rows that all events have changed, even in exempt tables.
	changedRows int
}

func newHarness(t testing.TB, db *gorm.DB, codeUnderTest Deliver, opts []Option) *harness {
	t.Helper()
	h := &harness{Recorder: newRecorder(t, db, opts), codeUnderTest: codeUnderTest}
	ctx, cancel := setupContext()
	defer cancel()
	var err error
	h.journal, err = h.dialect.createJournal(h.Recorder, db.Session(&gorm.Session{NewDB: true, Context: ctx}))
	if err != nil {
		h.close()
		t.Fatalf("gormtest: %v", err)
	}
	return h
}

// close removes the journal's triggers. It also ends the recorder's sessions, so that code that is still running cannot
// use them.
func (h *harness) close() {
	h.t.Helper()
	_ = h.pool.Close()
	ctx, cancel := setupContext()
	defer cancel()
	if err := h.journal.drop(ctx, h.userPool); err != nil {
		h.t.Errorf("gormtest: %v", err)
	}
}

// deliver makes one delivery and returns its encoded response.
func (h *harness) deliver(db *gorm.DB, event int) (string, error) {
	var response string
	delivery := startTask(h.t.Context(), h.id, func(ctx context.Context) error {
		value, err := h.codeUnderTest(ctx, db.WithContext(ctx), event)
		h.setCrashPlan(nil) // A worker that outlives the delivery is not part of it.
		if isSkip(err) {    // The test reports this error only for a new event.
			return fmt.Errorf("%w (only a duplicate may be skipped, so test events that the handler processes)", err)
		}
		if err != nil {
			return err
		}
		response, err = h.encodeResponse(value)
		return err
	})
	defer delivery.stop()
	if !delivery.await(h.deliveryTimeout()) {
		return "", delivery.timeoutError(h.timeout)
	}
	return response, delivery.err
}

// redeliver is deliver for an event that has been committed. A skip then acknowledges a duplicate, without a response.
func (h *harness) redeliver(event int) (string, error) {
	response, err := h.deliver(h.db, event)
	if isSkip(err) {
		return skippedResponse, nil
	}
	return response, err
}

// isSkip reports whether a delivery has acknowledged its event with ErrSkip.
func isSkip(err error) bool { return err != nil && idempotency.Decide(err) == idempotency.Ack }

// skippedResponse stands for the response of a skipped duplicate.
const skippedResponse = "ErrSkip"

// isEmptyResponse reports whether an encoded response is a skip, nil, or a Result with the status 200 and no content.
func isEmptyResponse(response string) bool {
	return response == skippedResponse || response == "null" || response == "200 map[] "
}

// encodeResponse returns a response as comparable text, without Result.Replayed and exempt headers.
func (h *harness) encodeResponse(value any) (string, error) {
	if result, ok := value.(*idempotency.Result); ok && result != nil {
		header := maps.Clone(result.Header)
		maps.DeleteFunc(header, func(name string, _ []string) bool { return h.isExempt(name) })
		return fmt.Sprintf("%d %q %s", result.Status, header, result.Body), nil
	}
	text, err := json.Marshal(value)
	return string(text), err
}

// mustDeliver makes a delivery that must succeed. description identifies it in the failure message.
func (h *harness) mustDeliver(event int, description string) (response string) {
	h.t.Helper()
	response, err := h.deliver(h.db, event)
	if err != nil {
		h.t.Fatalf("gormtest: event %d failed (%s): %v", event, description, err)
	}
	return response
}

// deliverNew delivers an event for the first time, and fails the test unless it claims a key.
func (h *harness) deliverNew(event int) (response string, changes changeSet) {
	h.t.Helper()
	response = h.mustDeliver(event, "first delivery")
	return response, h.requireClaim(event, response)
}

// requireClaim returns the changes of a first delivery, and fails the test unless it has claimed a key through the recorder.
func (h *harness) requireClaim(event int, response string) changeSet {
	h.t.Helper()
	changes := h.collectChanges()
	if changes.claims() == 0 {
		h.t.Fatalf("gormtest: event %d succeeded but claimed no idempotency key; response: %s%s\n"+
			"call Idempotent or Do with the event's own ID and return its error; seed the event's data, so that it is not skipped; "+
			"use a new database for each call of Hammer or CrashPoints\n"+
			"if a goroutine makes the call, wait for it before you report success; "+inboxAdvice,
			event, abbreviate(response), h.describeOutsideWrites(changes))
	}
	claimRecorded := slices.ContainsFunc(h.Statements(), func(s Statement) bool { return h.isClaim(s.Text) })
	if !claimRecorded {
		h.t.Fatalf("gormtest: event %d was processed on a different *gorm.DB\n"+
			"pass the db argument of your Deliver function to the code under test\n"+
			"if that code uses a global handle, see docs/testing.md#a-global-handle", event)
	}
	return changes
}

// requireReplay redelivers a processed event, and fails the test unless it changes nothing and gets the same response.
func (h *harness) requireReplay(event int, wantResponse string) {
	h.t.Helper()
	response, err := h.redeliver(event)
	if err != nil {
		h.t.Fatalf("gormtest: event %d failed (redelivery): %v", event, err)
	}
	changes := h.collectChanges()
	if len(changes) > 0 {
		h.t.Fatalf("gormtest: a duplicate of event %d changed the database%s\n"+
			"move the write into the handler, and use the same source and event ID for every delivery\n"+
			"if every delivery should write to this table, pass it to WithExempt", event, h.describeOutsideWrites(changes))
	}
	h.requireSameResponse(event, wantResponse, response)
}

func (h *harness) requireSameResponse(event int, first, second string) {
	h.t.Helper()
	bothEmpty := isEmptyResponse(first) && isEmptyResponse(second)
	if first != second && !bothEmpty {
		h.t.Fatalf("gormtest: a duplicate of event %d got a different response: %s\n"+
			"return the response that the handler stored with Respond or DoValue\n"+
			"if a header is expected to differ, pass its name to WithExempt", event, describeDifference(first, second))
	}
}

// requireSomeChange fails the test if none of the events so far has changed a row or stored a response with a status
// below 400. sampleResponse is shown in the failure message.
func (h *harness) requireSomeChange(sampleResponse string) {
	h.t.Helper()
	if h.changedRows > 0 || h.allowNoChanges {
		return
	}
	if h.countKeys(hasSuccessStatus+" AND response_raw IS NOT NULL") == 0 {
		h.t.Fatalf("gormtest: no event changed a row; response: %s\n"+
			"check the event type, the request path and the test data\n"+
			"if the handler is not supposed to change rows, use WithoutRows", abbreviate(sampleResponse))
	}
}

// hasSuccessStatus is the SQL condition for a key whose handler has responded with a status below 400.
const hasSuccessStatus = "response_status < 400"

// countKeys returns the number of committed keys that meet an SQL condition.
func (h *harness) countKeys(condition string) (count int) {
	h.t.Helper()
	ctx, cancel := setupContext()
	defer cancel()
	if err := h.userPool.QueryRowContext(ctx, "SELECT COUNT(*) FROM "+h.keyTable+" WHERE "+condition).Scan(&count); err != nil {
		h.t.Fatalf("gormtest: check for stored responses: %v", err)
	}
	return count
}

// collectChanges waits for the code under test to finish, and returns what it has committed since the previous call,
// except in exempt tables.
func (h *harness) collectChanges() changeSet {
	h.t.Helper()
	ctx, cancel := setupContext()
	defer cancel()
	h.waitForGoroutines()
	changes, err := h.journal.drain(ctx, h.userPool)
	if err != nil {
		h.t.Fatalf("gormtest: read the changed rows: %v", err)
	}
	h.changedRows += len(changes) - changes.claims()
	return slices.DeleteFunc(changes, func(c change) bool { return h.isExempt(c.table) })
}

// waitForGoroutines fails the test unless the goroutines that the code under test started end within goroutineGrace.
func (h *harness) waitForGoroutines() {
	h.t.Helper()
	deadline := time.Now().Add(goroutineGrace)
	for {
		positions := goroutinePositions(h.id)
		if len(positions) == 0 {
			return
		}
		if time.Now().After(deadline) {
			h.t.Fatalf("gormtest: the delivery leaked a goroutine at %s\n"+
				"wait for it before the handler returns, or stop it by cancelling its context\n"+
				"if it must keep running, like that of a logger which starts it on first use, start it before the first delivery", strings.Join(positions, ", "))
		}
		time.Sleep(time.Millisecond)
	}
}
