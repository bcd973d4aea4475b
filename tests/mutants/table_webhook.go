package main

// webhookMutants cover the webhook handler and the HTTP middleware.
var webhookMutants = []mutant{
	{
		name:  "forged-request-takes-effect",
		file:  "webhook/sender.go",
		old:   "err := s.verify(r, event.Body)",
		new:   "err := s.verify(r, event.Body); err = nil",
		pkg:   "webhook",
		tests: []string{"TestEachSender"},
	},
	{
		name:  "owners-share-an-answer",
		file:  "webhook/key.go",
		old:   "strconv.Quote(owner)",
		new:   `strconv.Quote("")`,
		pkg:   "webhook",
		tests: []string{"TestAPI"},
	},
	{
		name:  "query-is-no-payload",
		file:  "webhook/key.go",
		old:   `r.URL.RawQuery+"\n"`,
		new:   `"\n"`,
		pkg:   "webhook",
		tests: []string{"TestOneRequestInTwoSpellings"},
	},
	{
		name:  "keys-end-before-their-sender",
		file:  "webhook/sender.go",
		old:   "case retention <= s.RetryHorizon:",
		new:   "case false:",
		pkg:   "webhook",
		tests: []string{"TestKeysOutliveTheirSender"},
	},
	{
		name:  "earlier-key-takes-effect-again",
		file:  "webhook/delivery.go",
		old:   "d.shared && errors.Is",
		new:   "errors.Is",
		pkg:   "webhook",
		tests: []string{"TestKeysOfAnEarlierVersionCount"},
	},
	{
		name:  "delivery-outlives-its-sender",
		file:  "webhook/retry.go",
		old:   "detach := context.AfterFunc(ctx, cancel)",
		new:   "detach := func() { _ = cancel }",
		pkg:   "webhook",
		tests: []string{"TestDeliveriesEndWithTheirSenders"},
	},
	{
		name:  "repeated-name-has-a-digest",
		file:  "internal/canonjson/canonical.go",
		old:   "i > 0 && member.name == members[i-1].name",
		new:   "i < 0",
		pkg:   "internal/canonjson",
		tests: []string{"TestWhatHasNoCanonicalForm"},
	},
	{
		name:  "time-is-not-signed",
		file:  "internal/tooling/signing/signing.go",
		old:   `"v0:"+now+":"+text`,
		new:   `"v0:"+text`,
		pkg:   "cmd/idempotency",
		tests: []string{"TestDeliverToEachSender"},
	},
}
