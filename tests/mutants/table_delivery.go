package main

// protocolMutants cover the claim, the replay and the commit.
var protocolMutants = []mutant{
	{
		name:  "changed-payload-is-replayed",
		file:  "internal/delivery/delivery.go",
		old:   "case !d.Handler.Matches(earlier.Digest):",
		new:   "case false:",
		pkg:   "internal/delivery",
		tests: []string{"TestOutcomes"},
	},
	{
		name:  "swept-key-is-not-claimed-again",
		file:  "internal/delivery/delivery.go",
		old:   "for range 2 {\n\t\tif claimedAt",
		new:   "for range 1 {\n\t\tif claimedAt",
		pkg:   "internal/delivery",
		tests: []string{"TestSweptKey"},
	},
	{
		name:  "two-databases-are-one-queue",
		file:  "internal/delivery/delivery.go",
		old:   "Place{d.Pool, d.Key}",
		new:   "Place{nil, d.Key}",
		pkg:   "internal/delivery",
		tests: []string{"TestTwoDatabases"},
	},
	{
		name:  "another-digest-is-compared",
		file:  "digest.go",
		old:   "if scheme == schemeOf(c.Digest) {",
		new:   "if true {",
		pkg:   "tests",
		tests: []string{"TestDigestOfASourceMayChange"},
	},
	{
		name:  "one-lock-for-all-keys",
		file:  "internal/store/postgres/locks.go",
		old:   "`hashtextextended(` + eventID",
		new:   "`hashtextextended(` + source",
		pkg:   "tests",
		tests: []string{"TestCallersTransactionSurvivesEveryOutcome"},
	},
	{
		name:  "default-isolation-level",
		file:  "isolation.go",
		old:   "return sql.LevelReadCommitted",
		new:   "return sql.LevelDefault",
		pkg:   "tests",
		tests: []string{"TestDefaultIsolationLevelOfTheRoleDoesNotMatter"},
	},
	{
		name:  "failed-claim-is-not-retried",
		file:  "internal/store/postgres/transaction.go",
		old:   "if err != nil && restartable(err) {",
		new:   "if false {",
		pkg:   "tests",
		tests: []string{"TestDuplicateWithAnOldSnapshotStartsOver"},
	},
	{
		name:  "ended-context-is-committed",
		file:  "internal/store/postgres/transaction.go",
		old:   "if err := t.ctx.Err(); err != nil {\n\t\treturn fmt.Errorf(\"idempotency: before the commit: %w\", err)\n\t}\n\treturn Server{}.CommitError",
		new:   "return Server{}.CommitError",
		pkg:   "tests",
		tests: []string{"TestCancelAroundTheCommitIsAllOrNothing"},
	},
	{
		name:  "lost-commit-is-a-failure",
		file:  "internal/store/postgres/transaction.go",
		old:   "ErrOutcomeUnknown, err)\n\t}\n\treturn fmt.Errorf(\"%w: %w\", store.ErrOutcomeUnknown, err)",
		new:   "ErrOutcomeUnknown, err)\n\t}\n\treturn err",
		pkg:   "tests",
		tests: []string{"TestLinkThatBreaksAnywhere"},
	},
	{
		name:  "completion-of-no-row",
		file:  "internal/store/postgres/keys.go",
		old:   "updated != 1",
		new:   "updated > 1",
		pkg:   "tests",
		tests: []string{"TestEffectIsUndoneIfTheAnswerCannotBeStored"},
	},
	{
		name:  "cancelled-call-hides-it",
		file:  "errors.go",
		old:   `return fmt.Errorf("%w: %w", err, ended)`,
		new:   "return err",
		pkg:   "tests",
		tests: []string{"TestCancelledDeliveryLeavesNothing"},
	},
}

// joinedMutants cover calls inside an existing transaction.
var joinedMutants = []mutant{
	{
		name:  "joined-call-is-not-undone",
		file:  "internal/txscope/sharedtx/part.go",
		old:   "p.undoSince(index, func(by *Part) bool { return by.Within(p) })",
		new:   "_ = index",
		pkg:   "tests",
		tests: []string{"TestNestedCallsAreUndoneOnTheirOwn"},
	},
	{
		name:  "failed-savepoint-is-ignored",
		file:  "internal/txscope/sharedtx/transaction.go",
		old:   "if err != nil {\n\t\tt.lose(\"a savepoint",
		new:   "if false {\n\t\tt.lose(\"a savepoint",
		pkg:   "tests",
		tests: []string{"TestPartOfAHandlerIsUndoneAlone"},
	},
	{
		name:  "key-inside-its-own-handler",
		file:  "internal/txscope/scope.go",
		old:   "if !hold(part, s.Key) {",
		new:   "if !hold(part, s.Key) && false {",
		pkg:   "tests",
		tests: []string{"TestKeyInsideItsOwnHandlerIsReentrant"},
	},
	{
		name:  "lock-for-each-of-thousands-of-keys",
		file:  "internal/store/postgres/locks.go",
		old:   ">= maxLocked",
		new:   "< 0",
		pkg:   "tests",
		tests: []string{"TestBatchOfClaimsLeavesLocksForOthers"},
	},
}

// batchMutants cover DoBatch.
var batchMutants = []mutant{
	{
		name:  "batch-insists-on-locks",
		file:  "internal/store/postgres/batch.go",
		old:   `locks && State(err) == "53200"`,
		new:   "false",
		pkg:   "tests",
		tests: []string{"TestBatchGoesWithoutLocksWhereThereAreNone"},
	},
	{
		name:  "bad-event-sends-others-back",
		file:  "batch_schedule.go",
		old:   "case len(a.keys) > 1:",
		new:   "case false:",
		pkg:   "tests",
		tests: []string{"TestBatchFindsEventsThatFail"},
	},
	{
		name:  "batch-does-not-hold-its-keys",
		file:  "internal/txscope/scope.go",
		old:   "s.Own.keys.Store(key, true)",
		new:   "",
		pkg:   "tests",
		tests: []string{"TestBatchHoldsItsKeys"},
	},
	{
		name:  "events-of-one-id-are-taken-for-equal",
		file:  "batch_attempt.go",
		old:   "a.call.Digest = b.digest(i)",
		new:   "a.call.Digest = b.digest(key.events[0])",
		pkg:   "tests",
		tests: []string{"TestBatchTellsOfEachEvent"},
	},
	{
		name:  "held-event-of-a-batch-is-given-up",
		file:  "batch_attempt.go",
		old:   "if !row.Complete {",
		new:   "if false {",
		pkg:   "tests",
		tests: []string{"TestBatchWaits"},
	},
}

// beforeMutants cover WithBefore.
var beforeMutants = []mutant{
	{
		name:  "duplicate-that-does-not-wait-works-too",
		file:  "internal/delivery/delivery.go",
		old:   "d.Before, d.Outcome = nil, Failed\n\tpass.Won()",
		new:   "d.Before, d.Outcome = nil, Failed",
		pkg:   "tests",
		tests: []string{"TestDuplicatesWaitForTheWorkBefore"},
	},
	{
		name:  "work-before-writes",
		file:  "internal/txscope/scope.go",
		old:   "WritesElsewhere: s.WritesElsewhere,",
		new:   "WritesElsewhere: true,",
		pkg:   "tests",
		tests: []string{"TestWorkBeforeTheTransactionIsRefused"},
	},
}

// responseMutants cover responses and AfterCommit.
var responseMutants = []mutant{
	{
		name:  "answer-is-not-copied",
		file:  "response.go",
		old:   "Body: bytes.Clone(body)",
		new:   "Body: body",
		pkg:   "tests",
		tests: []string{"TestAnswersAreCopied"},
	},
	{
		name:  "answer-beside-the-commit",
		file:  "call.go",
		old:   "c.answered = true\n\treturn c.answer",
		new:   "return c.answer",
		pkg:   "tests",
		tests: []string{"TestLateAnswersAreRefused"},
	},
	{
		name:  "after-commit-stays-inside",
		file:  "hooks.go",
		old:   "outer := c.scope.Outer(); outer != nil;",
		new:   "outer := c.scope.Outer(); false;",
		pkg:   "tests",
		tests: []string{"TestAfterCommitIsForgottenWithTheRollback"},
	},
	{
		name:  "after-commit-runs-after-a-rollback",
		file:  "call.go",
		old:   "c.Outcome != delivery.Executed || c.joined()",
		new:   "c.joined()",
		pkg:   "tests",
		tests: []string{"TestAfterCommitIsForgottenWithTheRollback"},
	},
}
