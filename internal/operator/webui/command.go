package webui

import (
	"slices"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// command returns a command line of the CLI for the current table. Pages print it for what they may not show or do.
func (p *page) command(subcommand string, arguments ...string) string {
	words := []string{"idempotency", subcommand}
	if p.Table != store.DefaultTable {
		words = append(words, "--table", p.Table)
	}
	words = append(words, arguments...)
	for i, word := range words {
		words[i] = sanitize.ShellWord(word)
	}
	return strings.Join(words, " ")
}

// ShowCommand returns the command that prints the event of the page.
func (p *page) ShowCommand(flags ...string) string {
	return p.command("show", slices.Concat(flags, keyArguments(p.Event.Key.Source, p.Event.Key.EventID))...)
}

// ListCommand returns the command that lists the messages of the view, with their errors.
func (p *page) ListCommand() string {
	return p.command("list", slices.Concat([]string{"--" + p.Filter.View.Parameter}, filterFlags(p.Filter))...)
}

// ListingCommands returns the commands for the actions of a list. It returns none if the CLI has no such selection.
func (p *page) ListingCommands() []string {
	f := p.Filter
	if f.Group != "" {
		if len(p.Listing.Groups.Rows) != 1 {
			return nil
		}
		reason := p.Listing.Groups.Rows[0].Reason
		impliesFilter := strings.Contains(strings.ToLower(reason), strings.ToLower(f.ErrorContains))
		if reason == "" || !impliesFilter { // The CLI takes only one --error.
			return nil
		}
		f.ErrorContains = reason
	}
	wouldDiscardDeadLetters := f.View == failuresView && (p.HasInbox() || p.InboxUnknown())
	if f.IDContains != "" || f.State != "" || wouldDiscardDeadLetters {
		return nil
	}
	return p.ActionCommands(f)
}

// ActionCommands returns the commands for the actions on an event, or on a selection by source, ordering key, time and error.
func (p *page) ActionCommands(f filter) []string {
	arguments := filterFlags(f)
	switch {
	case f.EventID != "":
		arguments = keyArguments(f.Source, f.EventID)
	case len(arguments) == 0:
		arguments = []string{"--all"}
	}
	var commands []string
	byReceipt := f.selection() != f.Selection
	for _, a := range f.actions() {
		if byReceipt && a == retryAction { // That command's period applies to the last failure.
			continue
		}
		commands = append(commands, p.command(a.subcommand, arguments...))
	}
	return commands
}

func keyArguments(source, eventID string) []string {
	if strings.HasPrefix(source, "-") || strings.HasPrefix(eventID, "-") {
		return []string{"--", source, eventID}
	}
	return []string{source, eventID}
}

func filterFlags(f filter) []string {
	var flags []string
	if f.Source != "" {
		flags = append(flags, "--source", f.Source)
	}
	if f.OrderingKey != "" {
		flags = append(flags, "--ordering-key", f.OrderingKey)
	}
	if !f.Since.IsZero() {
		flags = append(flags, "--since", f.Since.Format(time.RFC3339Nano))
	}
	if !f.Until.IsZero() { // The CLI includes the microsecond that --until names.
		flags = append(flags, "--until", f.Until.Add(-time.Microsecond).Format(time.RFC3339Nano))
	}
	if f.ErrorContains != "" {
		flags = append(flags, "--error", f.ErrorContains)
	}
	return flags
}
