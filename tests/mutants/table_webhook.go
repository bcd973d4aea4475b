package main

// webhookMutants cover the webhook handler and the HTTP middleware.
var webhookMutants = []mutant{
	{
		name:  "forged-request-is-processed",
		file:  "webhook/sender.go",
		old:   "err := s.verify(r, event.Body)",
		new:   "err := s.verify(r, event.Body); err = nil",
		pkg:   "tests/webhook",
		tests: []string{"TestEachSender"},
	},
	{
		name:  "owners-share-a-response",
		file:  "webhook/idempotency_key.go",
		old:   "strconv.Quote(owner)",
		new:   `strconv.Quote("")`,
		pkg:   "tests/webhook",
		tests: []string{"TestAPI"},
	},
	{
		name:  "query-is-not-in-the-payload",
		file:  "webhook/idempotency_key.go",
		old:   `r.URL.RawQuery+"\n"`,
		new:   `"\n"`,
		pkg:   "tests/webhook",
		tests: []string{"TestEquivalentRequestsAreDeduplicated"},
	},
	{
		name:  "keys-expire-before-the-last-retry",
		file:  "webhook/sender.go",
		old:   "case retention <= s.RetryHorizon:",
		new:   "case false:",
		pkg:   "tests/webhook",
		tests: []string{"TestRetentionMustExceedRetryHorizon"},
	},
	{
		name:  "mismatch-of-an-earlier-key-is-ignored",
		file:  "webhook/delivery.go",
		old:   "d.earlierIDShared && errors.Is",
		new:   "errors.Is",
		pkg:   "tests/webhook",
		tests: []string{"TestKeysOfEarlierVersionAreReplayed"},
	},
	{
		name:  "delivery-outlives-its-request",
		file:  "webhook/retry.go",
		old:   "detach := context.AfterFunc(ctx, cancel)",
		new:   "detach := func() { _ = cancel }",
		pkg:   "tests/webhook",
		tests: []string{"TestDisconnectCancelsBlockedDelivery"},
	},
	{
		name:  "duplicate-json-member-is-accepted",
		file:  "internal/canonjson/canonical.go",
		old:   "i > 0 && member.name == members[i-1].name",
		new:   "i < 0",
		pkg:   "internal/canonjson",
		tests: []string{"TestCanonicalRejectsAmbiguousInput"},
	},
	{
		name:  "timestamp-is-not-signed",
		file:  "internal/tooling/signing/signing.go",
		old:   `"v0:"+timestamp+":"+payload`,
		new:   `"v0:"+payload`,
		pkg:   "cmd/idempotency",
		tests: []string{"TestDeliverToEachSender"},
	},
}
