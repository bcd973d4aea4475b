package store

import (
	"context"
	"fmt"
	"slices"
)

// Catalog has a database's checks of the failures table and the inbox table, for both the migrations and [Admin.Health].
type Catalog struct {
	Keys Table

	// ColumnsQuery selects the columns of a table, as the result column "name". Exported migrations contain its text.
	ColumnsQuery func(Table) string

	// MonitoredQuery has a row if a health check should examine a table. It fails or has no row if the role may not read it.
	MonitoredQuery func(Table) string

	// InboxProblemsQuery has a message for whatever could lose or alter a message without an error, or stop the workers.
	// It ignores changes that make a statement fail with a clear error, such as a constraint.
	InboxProblemsQuery string

	FailuresIndex Index
	InboxIndexes  []Index

	// OrderingIndexes are the inbox's indexes on the OrderingColumns.
	OrderingIndexes []Index
}

// Index is an index that the migrations create. ExistsQuery has a row if the index exists and is usable.
type Index struct {
	ExistsQuery string

	// Create is the statement that creates the index, unless there is a RepairQuery.
	Create string

	// RepairQuery selects the statements that create the index, if they depend on the catalog.
	RepairQuery string
}

// PartialInboxIndexes returns the inbox's indexes on a database with partial indexes, given its constructor of an Index.
func PartialInboxIndexes(inbox Table, prefix string, index func(table Table, name, definition string, leading ...string) Index) []Index {
	return []Index{
		index(inbox, prefix+"_inbox_due", "(source, run_at, received_at, failed_at) WHERE run_at IS NOT NULL", "source", "run_at"),
		index(inbox, prefix+"_inbox_dead", "(failed_at, source, event_id, body_hash) WHERE run_at IS NULL", "failed_at", "source"),
		index(inbox, prefix+"_inbox_source", "(source, failed_at, event_id, body_hash) WHERE run_at IS NULL", "source", "failed_at"),
	}
}

// PartialOrderingIndexes is PartialInboxIndexes for ordering keys. isRunning is the condition as the store's query spells it.
func PartialOrderingIndexes(inbox Table, prefix, isRunning string, index func(table Table, name, definition string, leading ...string) Index) []Index {
	return []Index{
		index(inbox, prefix+"_inbox_order", "(ordering_key, source, ordering_position, event_id) WHERE ordering_position IS NOT NULL", "ordering_key", "source"),
		index(inbox, prefix+"_inbox_running", "(ordering_key, running, source) WHERE ordering_key IS NOT NULL AND "+isRunning, "ordering_key", "running"),
	}
}

// These columns distinguish the library's tables from an application's tables with the same names.
var (
	FailuresIdentity = []string{"source", "event_id", "times", "first_at", "last_at", "reason"}
	InboxIdentity    = []string{"event_id", "source", "body_hash", "run_at"}
)

// inboxColumns are the columns that the inbox's statements use, in the order of their migrations.
var inboxColumns = slices.Concat(InboxIdentity,
	[]string{"running", "attempts", "pauses", "received_at", "safe_until", "failed_at", "last_error", "header", "body"}, OrderingColumns)

// IndexProblem begins a message that ends with a statement.
const IndexProblem = "an index is missing or invalid: run "

// The problems of the inbox that several databases have, or that migrations.Up treats specially.
const (
	InboxMissingProblem  = "it does not exist, or this role cannot access it: " + InboxMigrateHint
	InboxOutdatedProblem = "it lacks the migration for ordering keys: " + InboxMigrateHint
	InboxKeyProblem      = "it must have the primary key (event_id, source, body_hash), compared byte for byte, and no other unique index"
	InboxTriggerProblem  = "a BEFORE INSERT trigger can drop or alter a message: use an AFTER trigger or a column default instead"
)

// InboxProblems returns each reason that the inbox table cannot be used.
func (c Catalog) InboxProblems(read CatalogReader) ([]string, error) {
	missing, err := c.MissingColumns(read, c.Keys.Inbox(), inboxColumns)
	switch {
	case err != nil:
		return nil, err
	case len(missing) == 0:
		return read(c.InboxProblemsQuery)
	case len(missing) == len(inboxColumns):
		return []string{InboxMissingProblem}, nil
	case slices.Contains(OrderingColumns, missing[0]):
		return []string{InboxOutdatedProblem}, nil
	}
	var problems []string
	for _, column := range missing {
		problems = append(problems, "the column "+column+" is missing")
	}
	return problems, nil
}

// MissingInboxIndexes is [MissingIndexes] for the inbox.
func (c Catalog) MissingInboxIndexes(read CatalogReader) ([]string, error) {
	return MissingIndexes(read, slices.Concat(c.InboxIndexes, c.OrderingIndexes)...)
}

// MissingColumns returns the wanted columns that a table lacks: all of them, if it does not exist.
func (c Catalog) MissingColumns(read CatalogReader, table Table, wanted []string) ([]string, error) {
	existing, err := read(c.ColumnsQuery(table))
	exists := func(column string) bool { return slices.Contains(existing, column) }
	return slices.DeleteFunc(slices.Clone(wanted), exists), err
}

// CatalogReader returns the values of a query that has one column.
type CatalogReader func(query string) ([]string, error)

// ReadCatalog returns a reader whose queries run on q.
func ReadCatalog(ctx context.Context, q Querier) CatalogReader {
	return func(query string) ([]string, error) {
		var values []string
		if _, err := ScanRows(ctx, q, AppendTo(&values), query); err != nil {
			return nil, fmt.Errorf("read the system catalog: %w", err)
		}
		return values, nil
	}
}

// MissingIndexes returns the statements that create the indexes that are missing.
func MissingIndexes(read CatalogReader, indexes ...Index) ([]string, error) {
	var statements []string
	for _, index := range indexes {
		found, err := read(index.ExistsQuery)
		if err != nil {
			return nil, err
		}
		if len(found) > 0 {
			continue
		}
		repair, err := index.repair(read)
		if err != nil {
			return nil, err
		}
		statements = append(statements, repair...)
	}
	return statements, nil
}

func (index Index) repair(read CatalogReader) ([]string, error) {
	if index.RepairQuery == "" {
		return []string{index.Create}, nil
	}
	return read(index.RepairQuery)
}
