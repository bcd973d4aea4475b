package postgres

// GuardedStatements claim keys that another transaction may hold without a lock.
//
// The inserts run in a DO block, which can catch a lock timeout. The transaction is therefore never aborted, the server
// logs no error, and the search for held keys needs no round trips. A DO block has no parameters and no result, so a
// staging statement puts its input into a setting that is local to the transaction, and guardedResultQuery reads its
// output from there.
//
// A staging statement takes the source and the keys as JSON, and the retention. It omits the keys that others have
// locked, and returns a row if any remain.
type GuardedStatements struct {
	// StageKey and stageBatch lock the keys as the ordinary claims do.
	StageKey   string
	stageBatch string

	// stageOverflow takes the overflow lock instead.
	stageOverflow string

	// stageForPeek takes shared locks.
	stageForPeek string

	// claim inserts the staged keys that have neither a row nor a holder.
	claim string

	// peek outputs a row if the staged key has no holder, and leaves nothing inserted.
	peek string
}

const guardedSetting = `'idempotency.guarded_claim'`

const guardedResultQuery = `SELECT claimed_at, event_id
FROM jsonb_to_recordset(current_setting(` + guardedSetting + `)::jsonb) AS claimed (claimed_at text, event_id text)`

const (
	// holderTimeout is how long an insert waits before it assumes a holder. It also ends waits for other locks, such as
	// the one for extending the table, so it must be much longer than those usually are.
	holderTimeout = `'50ms'`

	// searchTimeout applies to each key of a batch that was blocked by a holder. All of them may be held.
	searchTimeout = `'1ms'`

	// rollBackProbe is the SQLSTATE with which a block rolls its insert back.
	rollBackProbe = `SQLSTATE 'IK000'`
)

func renderGuarded(table string, times claimTimes) GuardedStatements {
	const source = `($1::text::jsonb #>> '{}')`
	regclass := `'` + table + `'::regclass`
	insert := claimInsert{table: table, source: "staged_source", retention: "staged_retention", times: times}
	// A peek does not find out whether the table has been migrated.
	portableInsert := claimInsert{table: table, source: "staged_source", retention: "staged_retention", times: timesWithoutExpiry}
	return GuardedStatements{
		StageKey:      stageKeys(tryLocks(regclass, "given.number", source, "given.id")),
		stageBatch:    stageKeys(tryBatchLock(regclass, source, "given.id")),
		stageOverflow: stageKeys(inOrder(`(SELECT `+takeOverflowLock(regclass)+`)`, isKeyUnlocked(regclass, source, "given.id"))),
		stageForPeek:  stageKeys(shareLocks(regclass, "given.number", source, "given.id")),
		claim:         guardedBlock(claimStagedKeys(insert)),
		peek:          guardedBlock(peekStagedKey(portableInsert)),
	}
}

func stageKeys(condition string) string {
	return `SELECT set_config(` + guardedSetting + `,
  jsonb_build_object('source', $1::text::jsonb, 'keys', jsonb_agg(given), 'retention', $3::bigint)::text, true) IS NOT NULL
FROM jsonb_to_recordset($2::text::jsonb) AS given (id text, digest text, number bigint)
WHERE ` + condition + `
HAVING count(*) > 0`
}

// guardedBlock returns a DO block that runs body, outputs the variable results, and restores lock_timeout. Citus passes
// a setting on to its workers only if it is made with SET LOCAL, and only on request.
func guardedBlock(body string) string {
	return `DO $guarded$
DECLARE
  staged jsonb := current_setting(` + guardedSetting + `)::jsonb;
  staged_source text := staged ->> 'source';
  staged_retention bigint := staged ->> 'retention';
  staged_keys jsonb := staged -> 'keys';
  previous_timeout text := current_setting('lock_timeout');
  previous_propagation text := current_setting('citus.propagate_set_commands', true);
  probed_key jsonb;
  free_keys jsonb[];
  inserted record;
  results jsonb[] := '{}';
BEGIN
  IF previous_propagation <> '' THEN
    PERFORM set_config('citus.propagate_set_commands', 'local', true);
  END IF;
` + body + `
  EXECUTE 'SET LOCAL lock_timeout = ' || quote_literal(previous_timeout);
  IF previous_propagation <> '' THEN
    PERFORM set_config('citus.propagate_set_commands', previous_propagation, true);
  END IF;
  PERFORM set_config(` + guardedSetting + `, to_jsonb(results)::text, true);
END $guarded$`
}

// claimStagedKeys inserts all keys in one statement. If a holder blocks that, it probes each key and repeats the insert
// with the free ones. The probes are rolled back, because hundreds of subtransactions would slow down every snapshot on
// the server. Further holders may appear in between, so there are three attempts.
func claimStagedKeys(insert claimInsert) string {
	return `  FOR attempt IN 1..3 LOOP
    SET LOCAL lock_timeout = ` + holderTimeout + `;
    BEGIN
      FOR inserted IN ` + insertKeys(insert, "staged_keys") + `
RETURNING ` + encodedTime("claimed_at") + ` AS claimed_at, ` + encodedText("event_id") + ` AS event_id LOOP
        results := array_append(results, to_jsonb(inserted));
      END LOOP;
      EXIT;
    EXCEPTION WHEN lock_not_available THEN
      EXIT WHEN attempt = 3 OR jsonb_array_length(staged_keys) = 1;
    END;
    SET LOCAL lock_timeout = ` + searchTimeout + `;
    free_keys := '{}';
    FOR probed_key IN SELECT jsonb_array_elements(staged_keys) LOOP
      BEGIN
        ` + insertKeys(insert, "jsonb_build_array(probed_key)") + `;
        RAISE ` + rollBackProbe + `;
      EXCEPTION
        WHEN ` + rollBackProbe + ` THEN free_keys := array_append(free_keys, probed_key);
        WHEN lock_not_available THEN NULL;
      END;
    END LOOP;
    staged_keys := to_jsonb(free_keys);
  END LOOP;`
}

// peekStagedKey probes a key. A transaction that cannot do that has to assume a holder.
func peekStagedKey(insert claimInsert) string {
	return `  SET LOCAL lock_timeout = ` + holderTimeout + `;
  BEGIN
    ` + insertKeys(insert, "staged_keys") + `;
    RAISE ` + rollBackProbe + `;
  EXCEPTION
    WHEN ` + rollBackProbe + ` THEN results := ARRAY['{}'::jsonb];
    WHEN lock_not_available OR read_only_sql_transaction OR insufficient_privilege OR serialization_failure THEN NULL;
  END;`
}

func insertKeys(insert claimInsert, keys string) string {
	return insert.from("given.id", "decode(given.digest, 'base64')", `FROM jsonb_to_recordset(`+keys+`) AS given (id text, digest text)`)
}
