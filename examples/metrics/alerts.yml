# Alert rules for the gauges of idempotencyotel.ObserveTable, and for the textfile recipe in README.md.
#
# "without (instance, pod)" makes one alert of the processes that observe the same database. If you observe several
# databases, distinguish them with a label.
groups:
  - name: idempotency-events
    rules:
      - alert: IdempotencyDeadLetters
        expr: max without (instance, pod) (idempotency_dead_letters) > 0
        labels:
          severity: warning
        annotations:
          summary: 'Dead letters of source {{ $labels.source }}: {{ $value | printf "%.0f" }}'
          description: These events were accepted, and will not be processed until you retry them. Run "idempotency list --dead".
          runbook_url: https://github.com/gorm-idempotency/idempotency/blob/main/docs/troubleshooting.md#dead-letters

      - alert: IdempotencyInboxStalled
        expr: max without (instance, pod) (idempotency_inbox_lag_seconds) > 5 * 60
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
        expr: max without (instance, pod) (idempotency_oldest_pending_seconds > 60 * 60 and idempotency_retrying_messages > 0)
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
        expr: max without (instance, pod) (idempotency_oldest_failure_seconds) > 60 * 60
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
      - alert: IdempotencyKeysDeletedEarly
        expr: >-
          max without (instance, pod) (idempotency_oldest_key_seconds) < max without (instance, pod) (idempotency_retry_horizon_seconds)
          and
          max_over_time((max without (instance, pod) (idempotency_oldest_key_seconds > 0) - time())[2d:1m]) + time()
            > max without (instance, pod) (idempotency_oldest_key_seconds) + 60 * 60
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
          max without (instance, pod) (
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
          max without (instance, pod) (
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
      - alert: IdempotencyMetricsAbsent
        expr: absent(idempotency_findings) and absent(idempotency_keys)
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The idempotency tables are not being inspected
          description: The process that exports the gauges is down, or its inspections fail. Run "idempotency doctor".
          runbook_url: https://github.com/gorm-idempotency/idempotency/blob/main/docs/operations.md#missing-metrics

      - alert: IdempotencyInboxUnreadable
        expr: max without (instance, pod) (idempotency_inbox_readable) == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The inbox table cannot be read, so dead letters would go unnoticed
          description: Run "idempotency doctor" as the same role to see the reason.
          runbook_url: https://github.com/gorm-idempotency/idempotency/blob/main/docs/operations.md#inbox-table

      - alert: IdempotencyFailuresUnreadable
        expr: max without (instance, pod) (idempotency_failures_readable) == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The failures table cannot be read, so failed events would go unnoticed
          description: Run "idempotency doctor" as the same role to see the reason.
          runbook_url: https://github.com/gorm-idempotency/idempotency/blob/main/docs/operations.md#failures-table

      - alert: IdempotencyOldestKeyUnreadable
        expr: max without (instance, pod) (idempotency_retry_horizon_seconds) unless max without (instance, pod) (idempotency_oldest_key_seconds)
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'The oldest key of source {{ $labels.source }} cannot be read, so an early deletion would go unnoticed'
          description: Run "idempotency doctor" with this source's horizon to see the reason.
          runbook_url: https://github.com/gorm-idempotency/idempotency/blob/main/docs/reference/recipes.md#keys-that-are-deleted-too-early

      # Only for the recipe: node_exporter keeps serving a file that is no longer updated.
      - alert: IdempotencyDoctorStopped
        expr: time() - max without (instance, pod) (node_textfile_mtime_seconds{file=~".*keys.prom"}) > 15 * 60
        labels:
          severity: warning
        annotations:
          summary: 'keys.prom was last written {{ $value | humanizeDuration }} ago'
          description: The job that runs "idempotency doctor" has stopped, so its metrics are stale.
          runbook_url: https://github.com/gorm-idempotency/idempotency/blob/main/docs/operations.md#missing-metrics
