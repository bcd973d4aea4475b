package main

// stressMutants are planted in package inbox, and the stress test's inbox mode must find them.
var stressMutants = []mutant{
	{
		name:  "message-is-deleted-before-its-handler",
		file:  "inbox/attempt.go",
		old:   "result := a.process(",
		new:   "_ = a.deleteMessage(); result := a.process(",
		pkg:   "tests/system/storm",
		tests: []string{"TestInboxUnderFaults"},
	},
	{
		name:  "outbox-message-survives-a-rollback",
		file:  "inbox/inbox.go",
		old:   "in.messages.AddJoined(ctx, e, row)",
		new:   "in.messages.Add(ctx, in.executor(), row)",
		pkg:   "tests/system/storm",
		tests: []string{"TestInboxUnderFaults"},
	},
	{
		name:  "ordered-message-is-never-held",
		file:  "inbox/ordering.go",
		old:   "; isBehind {",
		new:   "; isBehind && false {",
		pkg:   "tests/system/storm",
		tests: []string{"TestInboxUnderFaults"},
	},
	{
		name:  "late-message-never-yields",
		file:  "inbox/ordering.go",
		old:   "mustYield || err != nil {",
		new:   "mustYield && false || err != nil {",
		pkg:   "tests/system/storm",
		tests: []string{"TestInboxUnderFaults"},
	},
}
