package gormtest

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
)

// describeOutsideWrites lists the first few changes that were made outside a handler's transaction, each with its
// table, statement and source line.
func (h *harness) describeOutsideWrites(changes changeSet) string {
	const limit = 5
	var lines []string
	for _, c := range changes {
		if c.inClaimTx {
			continue
		}
		line := "\n\t" + "table " + c.table + ": " + h.describeCause(c)
		if !slices.Contains(lines, line) {
			lines = append(lines, line)
		}
	}
	return strings.Join(lines[:min(len(lines), limit)], "")
}

// describeCause returns the statement and the source line that made a change outside a handler's transaction.
func (h *harness) describeCause(c change) string {
	for _, s := range h.Statements() {
		if s.inClaimTx || s.Caller == "" {
			continue // A handler may send the same SQL, and that line is not the cause.
		}
		if mayHaveCaused(s, c) {
			return abbreviate(s.Text) + "\n\t\tat " + s.Caller
		}
	}
	return cmp.Or(abbreviate(c.statement), "a trigger or another handle")
}

// mayHaveCaused compares the SQL if the journal has it. Otherwise any write to the table matches.
func mayHaveCaused(s Statement, c change) bool {
	if s.Text == c.statement {
		return true
	}
	return c.statement == "" && sqltext.WrittenTable(s.Text) == c.table
}

// describeDifference quotes two responses, starting shortly before the first byte that differs.
func describeDifference(first, second string) string {
	const leadingContext = 40
	common := 0
	for common < min(len(first), len(second)) && first[common] == second[common] {
		common++
	}
	start := max(0, common-leadingContext)
	return fmt.Sprintf("first %q, then %q", abbreviate(first[start:]), abbreviate(second[start:]))
}

// abbreviate reduces a text to one line that fits in a failure message.
func abbreviate(text string) string {
	const limit = 160
	text = strings.Join(strings.Fields(text), " ")
	if len(text) > limit {
		return strings.ToValidUTF8(text[:limit], "") + " …"
	}
	return text
}
