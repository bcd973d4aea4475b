package store

import (
	"fmt"
	"regexp"
	"strings"
)

// DefaultTable is the name of the key table unless another is configured.
const DefaultTable = "idempotency_keys"

// Table is the name of a key table. It is compared byte for byte, like a quoted identifier: "Keys" and "keys" differ.
type Table struct {
	// Schema is empty if the search path decides.
	Schema string
	Name   string
}

// maxIdentifierBytes is PostgreSQL's limit. It silently truncates longer names, so two tables could become one.
const maxIdentifierBytes = 63

var identifier = regexp.MustCompile(`^[A-Za-z_][A-Za-z0-9_]*$`)

// ParseTable parses "table" or "schema.table".
func ParseTable(name string) (Table, error) {
	parts := strings.SplitN(name, ".", 2)
	for _, part := range parts {
		switch {
		case part == "" || strings.Contains(part, "."):
			return Table{}, fmt.Errorf("%q is not a valid table name: want \"table\" or \"schema.table\"", name)
		case len(part) > maxIdentifierBytes:
			return Table{}, fmt.Errorf("%q exceeds PostgreSQL's identifier limit of %d bytes", part, maxIdentifierBytes)
		case !identifier.MatchString(part):
			return Table{}, fmt.Errorf("%q is not a valid table name: use letters, digits and underscores, "+
				"and do not start with a digit", part)
		}
	}
	if len(parts) == 1 {
		return Table{Name: name}, nil
	}
	return Table{Schema: parts[0], Name: parts[1]}, nil
}

// String returns the name as it was given to ParseTable.
func (t Table) String() string {
	if t.Schema == "" {
		return t.Name
	}
	return t.Schema + "." + t.Name
}

// Quoted returns the name in standard SQL quoting.
func (t Table) Quoted() string { return t.QuotedWith(QuoteName) }

// QuotedWith returns the name in the quoting of one database.
func (t Table) QuotedWith(quoteIdent func(string) string) string {
	if t.Schema == "" {
		return quoteIdent(t.Name)
	}
	return quoteIdent(t.Schema) + "." + quoteIdent(t.Name)
}

// MaxIndexPrefixLen is the longest [Table.IndexPrefix] that the migrations accept. PostgreSQL would truncate a longer index
// name, and IF NOT EXISTS would then mistake another table's index for this table's.
const MaxIndexPrefixLen = maxIdentifierBytes - len("_claimed_at")

// IndexPrefix returns the prefix of the table's index names under GORM's default naming strategy. The migrations
// and the model use the same names, because AutoMigrate would otherwise create each index a second time.
func (t Table) IndexPrefix() string { return "idx_" + strings.ReplaceAll(t.String(), ".", "_") }

// QuoteName quotes any identifier as standard SQL does.
func QuoteName(name string) string { return `"` + strings.ReplaceAll(name, `"`, `""`) + `"` }

// QuoteLiteral quotes a string as standard SQL does. It is for names and fixed text, never for an event's data.
func QuoteLiteral(text string) string { return "'" + strings.ReplaceAll(text, "'", "''") + "'" }

// Failures returns the table of failed deliveries, whose name derives from the key table's.
func (t Table) Failures() Table { return t.withSuffix("_failures") }

// Inbox returns the table of pending messages and dead letters, whose name derives from the key table's.
func (t Table) Inbox() Table { return t.withSuffix("_inbox") }

func (t Table) withSuffix(suffix string) Table {
	prefixLength := min(len(t.Name), maxIdentifierBytes-len(suffix))
	return Table{Schema: t.Schema, Name: t.Name[:prefixLength] + suffix}
}
