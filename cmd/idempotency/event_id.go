package main

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Package webhook and contrib/idempotencygrpc compose stored event IDs as follows:
//
//	github   DELIVERY_GUID HOOK_ID
//	slack    EVENT_ID APP_ID
//	shopify  WEBHOOK_ID, or TOPIC EVENT_ID
//	http     METHOD PATH "OWNER" KEY, or HASH KEY if the first three are too long
//	grpc     METHOD "CALLER" KEY, or HASH KEY

// The sources of webhook.IdempotencyKey and of the gRPC interceptor.
const (
	httpSource = triage.HTTPSource
	grpcSource = triage.GRPCSource
)

// apiNamespace matches everything before the client's key in an ID of httpSource or grpcSource.
var apiNamespace = regexp.MustCompile(`^(?:(?:[A-Z]+ )?\S* "(?:[^"\\]|\\.)*"|[0-9a-f]{64}) `)

// providerID returns the ID by which the provider or the API client knows an event. For other sources it returns the
// stored ID, because only the application knows what its parts mean.
func providerID(key store.Key) string {
	first, rest, isComposite := strings.Cut(key.EventID, " ")
	switch {
	case !isComposite:
		return key.EventID
	case key.Source == httpSource || key.Source == grpcSource:
		return unquoteID(apiNamespace.ReplaceAllString(key.EventID, "")) // A stored ID can have the header's quotes.
	case isPresetKey(key, "github", githubID), isPresetKey(key, "slack", slackID):
		return first
	case isPresetKey(key, "shopify", shopifyID):
		return rest
	}
	return key.EventID
}

// These match the composite IDs of real deliveries.
var (
	githubID  = regexp.MustCompile(`^[[:xdigit:]-]{36} \d+$`)
	slackID   = regexp.MustCompile(`^Ev\w+ A\w+$`)
	shopifyID = regexp.MustCompile(`^\w+/\w+ \S+$`)
)

// isPresetKey reports whether a provider's preset has stored a key. A source such as "github-sync" may be a renamed
// preset or the application's own, so its ID must also have the provider's format.
func isPresetKey(key store.Key, provider string, format *regexp.Regexp) bool {
	return key.Source == provider || isSourceOf(key.Source, provider) && format.MatchString(key.EventID)
}

// listedID returns an unprocessed event's ID for a table. It omits a receiver's ID, so that the rest can be pasted without quotes.
func listedID(key store.Key) string {
	if hasReceiverID(key.EventID) {
		return sanitize.ShellName(providerID(key))
	}
	return sanitize.ShellName(key.EventID)
}

func hasReceiverID(id string) bool { return githubID.MatchString(id) || slackID.MatchString(id) }

// keyOfArgs parses [SOURCE] ID, of which there must be at least one word. source is the value of --source. It accepts a
// stored ID of GitHub or Slack that was pasted without quotes.
func keyOfArgs(command *cobra.Command, source string, args []string) (store.Key, error) {
	if id := strings.Join(args[1:], " "); hasReceiverID(id) {
		args = []string{args[0], id}
	}
	switch {
	case len(args) > 2:
		return store.Key{}, fmt.Errorf("%s accepts [SOURCE] ID, but got %d arguments: quote an ID that contains spaces", command.Name(), len(args))
	case len(args) == 2 && source != "" && source != args[0]:
		return store.Key{}, fmt.Errorf("the source is given twice, as %q and %q: quote an ID that contains spaces", source, args[0])
	case len(args) == 2:
		source = args[0]
	}
	return store.Key{Source: source, EventID: args[len(args)-1]}, checkKeyArgs(args)
}

// startsWithProviderID reports whether the stored IDs of a source consist of the provider's ID and a receiver ID.
func startsWithProviderID(source string) bool {
	return isSourceOf(source, "github") || isSourceOf(source, "slack")
}

// hasCompositeIDs reports whether the stored IDs of a source can differ from the provider's IDs.
func hasCompositeIDs(source string) bool {
	return source == httpSource || source == grpcSource || startsWithProviderID(source) || isSourceOf(source, "shopify")
}

// isSourceOf also recognizes a renamed source, such as "github-org".
func isSourceOf(source, provider string) bool {
	return strings.Contains(strings.ToLower(source), provider)
}

// trimKey removes the white space that copying and pasting leaves around a source or an ID.
func trimKey(key store.Key) store.Key {
	return store.Key{Source: sanitize.Trim(key.Source), EventID: sanitize.Trim(key.EventID)}
}

// unquoteID removes the double quotes around an ID that was copied from a header, a log line or JSON.
func unquoteID(id string) string {
	if !strings.HasPrefix(id, `"`) {
		return id
	}
	unquoted, err := strconv.Unquote(id)
	if err != nil || unquoted == "" {
		return id
	}
	return unquoted
}
