# Alert rules for the gauges of idempotencyotel.ObserveTable, and for the textfile recipe in README.md.
#
# The labels job, namespace and database identify a database, and each is optional. The rules drop the other labels of a
# process, because a deploy can change them. Each condition is checked per process, so a healthy one hides no other.
#
# If several databases share a job and a namespace, give each its own value of the label "database". Or add your own
# label after "database" in the rules. Otherwise they share their alerts: see "Several databases" in README.md.
groups:
  - name: idempotency-events
    rules:
      - alert: IdempotencyDeadLetters
        expr: max by (job, namespace, database, source) (idempotency_dead_letters) > 0
        labels:
          severity: warning
        annotations:
          summary: 'Dead letters of source {{ $labels.source }}: {{ $value | printf "%.0f" }}'
          description: These events were accepted, and will not be processed until you retry them. Run "idempotency list --dead".
          runbook_url: https://github.com/gorm-idempotency/idempotency/blob/main/docs/troubleshooting.md#dead-letters

      - alert: IdempotencyInboxStalled
        expr: max by (job, namespace, database, source) (idempotency_inbox_lag_seconds) > 5 * 60
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'A message of source {{ $labels.source }} has waited {{ $value | humanizeDuration }} for a worker'
          description: No process calls Inbox.Run, the source has no handler, or there are too few workers.
          runbook_url: https://github.com/gorm-idempotency/idempotency/blob/main/docs/operations.md#stalled-inbox

      # By default, a message is retried for two and a half days before it becomes a dead letter. A dead letter that you
      # retry keeps its age, so "for" gives the workers time to process it.
      - alert: IdempotencyMessageKeepsFailing
        expr: max by (job, namespace, database, source) (idempotency_oldest_pending_seconds > 60 * 60 and idempotency_retrying_messages > 0)
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'Messages of source {{ $labels.source }} are failing, and the oldest has been pending for {{ $value | humanizeDuration }}'
          description: The inbox is still retrying. Run "idempotency list --pending" to see the errors.
          runbook_url: https://github.com/gorm-idempotency/idempotency/blob/main/docs/troubleshooting.md#a-service-was-down

      # The hour allows for the provider's own retries. Lower it for a provider that never retries.
      # An API's clients may never retry a rejection: exclude their sources, as in {source!="http"}.
      - alert: IdempotencyUnresolvedFailures
        expr: max by (job, namespace, database, source) (idempotency_oldest_failure_seconds) > 60 * 60
        labels:
          severity: warning
        annotations:
          summary: 'An event of source {{ $labels.source }} first failed {{ $value | humanizeDuration }} ago, and has not been processed'
          description: The provider may have stopped retrying. Run "idempotency list --failed".
          runbook_url: https://github.com/gorm-idempotency/idempotency/blob/main/docs/troubleshooting.md#retrying-a-failed-event

  - name: idempotency-retention
    rules:
      # The oldest key of a new source is younger than the horizon too, but stays the oldest. So the second condition
      # requires that a key has gone: one that was seen in the last two days would now be older than the oldest. The hour
      # allows for the delay between an inspection and its scrape.
      # An age of 0 means no keys. It is ignored, because a normal sweep deletes the last key of a retired source.
      - alert: IdempotencyKeysDeletedEarly
        expr: >-
          max by (job, namespace, database, source) (
            (0 < idempotency_oldest_key_seconds < idempotency_retry_horizon_seconds)
            < on (job, namespace, database, source) group_left ()
            max_over_time((max by (job, namespace, database, source) (idempotency_oldest_key_seconds > 0) - time())[2d:1m]) + time() - 60 * 60
          )
        labels:
          severity: critical
        annotations:
          summary: 'Keys of source {{ $labels.source }} were deleted, and none is older than {{ $value | humanizeDuration }}'
          description: The provider retries for longer than that, so a late retry is processed again. Find what deletes the keys.
          runbook_url: https://github.com/gorm-idempotency/idempotency/blob/main/docs/operations.md#deleted-early

  # idempotency_findings comes from ObserveTable, and idempotency_finding from the recipe. The findings dead-letters,
  # failing-messages and stalled-inbox have their own rules above.
  - name: idempotency-findings
    rules:
      - alert: IdempotencyCritical
        expr: >-
          max by (job, namespace, database, check) (
            idempotency_findings{check=~"schema|inbox-schema|privileges|deleted-early|outside-group"}
            or idempotency_finding{severity="critical"}
          ) > 0
        labels:
          severity: critical
        annotations:
          summary: 'idempotency doctor reports {{ $labels.check }}'
          description: Deliveries fail, or events can be processed twice. Act now.
          runbook_url: 'https://github.com/gorm-idempotency/idempotency/blob/main/docs/operations.md#{{ $labels.check }}'

      - alert: IdempotencyWarning
        expr: >-
          max by (job, namespace, database, check) (
            idempotency_findings{check!~"schema|inbox-schema|privileges|deleted-early|outside-group|dead-letters|failing-messages|stalled-inbox"}
            or idempotency_finding{severity="warning", check!~"dead-letters|failing-messages|stalled-inbox"}
          ) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'idempotency doctor reports {{ $labels.check }}'
          description: Deliveries still work. Act within a day.
          runbook_url: 'https://github.com/gorm-idempotency/idempotency/blob/main/docs/operations.md#{{ $labels.check }}'

  # While one of these fires, some of the rules above cannot.
  - name: idempotency-monitoring
    rules:
      # Either no database reports, or one that reported in the last day has stopped. "up" excludes a job or a namespace
      # that was removed, or scaled to zero.
      - alert: IdempotencyMetricsAbsent
        expr: >-
          (absent(idempotency_findings) and absent(idempotency_keys))
          or on () (
            group by (job, namespace, database) (last_over_time(idempotency_findings[1d]) or last_over_time(idempotency_keys[1d]))
            unless group by (job, namespace, database) (idempotency_findings or idempotency_keys)
            and on (job, namespace) up
          )
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The idempotency tables are not being inspected
          description: The process that exports the gauges is down, or its inspections fail. Run "idempotency doctor".
          runbook_url: https://github.com/gorm-idempotency/idempotency/blob/main/docs/operations.md#missing-metrics

      - alert: IdempotencyInboxUnreadable
        expr: min by (job, namespace, database) (idempotency_inbox_readable) == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The inbox table cannot be read, so dead letters would go unnoticed
          description: Run "idempotency doctor" as the same role to see the reason.
          runbook_url: https://github.com/gorm-idempotency/idempotency/blob/main/docs/operations.md#inbox-table

      - alert: IdempotencyFailuresUnreadable
        expr: min by (job, namespace, database) (idempotency_failures_readable) == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The failures table cannot be read, so failed events would go unnoticed
          description: Run "idempotency doctor" as the same role to see the reason.
          runbook_url: https://github.com/gorm-idempotency/idempotency/blob/main/docs/operations.md#failures-table

      - alert: IdempotencyOldestKeyUnreadable
        expr: max by (job, namespace, database, source) (idempotency_retry_horizon_seconds unless idempotency_oldest_key_seconds)
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'The oldest key of source {{ $labels.source }} cannot be read, so an early deletion would go unnoticed'
          description: Run "idempotency doctor" with this source's horizon to see the reason.
          runbook_url: https://github.com/gorm-idempotency/idempotency/blob/main/docs/reference/recipes.md#keys-that-are-deleted-too-early

      # Only for the recipe: node_exporter keeps serving a file that is no longer updated.
      - alert: IdempotencyDoctorStopped
        expr: time() - min by (job, namespace, database, file) (node_textfile_mtime_seconds{file=~".*keys.prom"}) > 15 * 60
        labels:
          severity: warning
        annotations:
          summary: 'keys.prom was last written {{ $value | humanizeDuration }} ago'
          description: The job that runs "idempotency doctor" has stopped, so its metrics are stale.
          runbook_url: https://github.com/gorm-idempotency/idempotency/blob/main/docs/operations.md#missing-metrics
