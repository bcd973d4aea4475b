# Alert rules for the gauges of idempotencyotel.ObserveTable, and for the textfile recipe in README.md.
#
# Each rule starts with its condition, which is checked per process, so that a healthy process hides no other.
# The list after "without" is the same in every rule. It drops the labels of a process or a release, so that replicas share
# an alert, and a deploy does not restart it. Every other label stays on the alert, and tells databases apart.
#
# "Several databases" in README.md has a query that checks your labels, and the commands that add one to the rules.
groups:
  - name: idempotency-events
    rules:
      - alert: IdempotencyDeadLetters
        expr: >-
          max(idempotency_dead_letters > 0)
          without (instance, exported_instance, service_instance_id, pod, kubernetes_pod_name, k8s_pod_name, k8s_pod_uid, node, k8s_node_name,
            host_name, cloud_availability_zone, statefulset_kubernetes_io_pod_name, apps_kubernetes_io_pod_index, k8s_replicaset_name, pod_template_hash,
            rollouts_pod_template_hash, controller_revision_hash, chart, helm_sh_chart, version, app_kubernetes_io_version, service_version, otel_scope_name, otel_scope_version)
        labels:
          severity: warning
        annotations:
          summary: 'Dead letters of source {{ $labels.source }}: {{ $value | printf "%.0f" }}'
          description: These events were accepted, and will not be processed until you retry them. Run "idempotency list --dead".
          runbook_url: https://github.com/gorm-idempotency/idempotency/blob/main/docs/troubleshooting.md#dead-letters

      - alert: IdempotencyInboxStalled
        expr: >-
          max(idempotency_inbox_lag_seconds > 5 * 60)
          without (instance, exported_instance, service_instance_id, pod, kubernetes_pod_name, k8s_pod_name, k8s_pod_uid, node, k8s_node_name,
            host_name, cloud_availability_zone, statefulset_kubernetes_io_pod_name, apps_kubernetes_io_pod_index, k8s_replicaset_name, pod_template_hash,
            rollouts_pod_template_hash, controller_revision_hash, chart, helm_sh_chart, version, app_kubernetes_io_version, service_version, otel_scope_name, otel_scope_version)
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
        expr: >-
          max(idempotency_oldest_pending_seconds > 60 * 60 and idempotency_retrying_messages > 0)
          without (instance, exported_instance, service_instance_id, pod, kubernetes_pod_name, k8s_pod_name, k8s_pod_uid, node, k8s_node_name,
            host_name, cloud_availability_zone, statefulset_kubernetes_io_pod_name, apps_kubernetes_io_pod_index, k8s_replicaset_name, pod_template_hash,
            rollouts_pod_template_hash, controller_revision_hash, chart, helm_sh_chart, version, app_kubernetes_io_version, service_version, otel_scope_name, otel_scope_version)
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
        expr: >-
          max(idempotency_oldest_failure_seconds > 60 * 60)
          without (instance, exported_instance, service_instance_id, pod, kubernetes_pod_name, k8s_pod_name, k8s_pod_uid, node, k8s_node_name,
            host_name, cloud_availability_zone, statefulset_kubernetes_io_pod_name, apps_kubernetes_io_pod_index, k8s_replicaset_name, pod_template_hash,
            rollouts_pod_template_hash, controller_revision_hash, chart, helm_sh_chart, version, app_kubernetes_io_version, service_version, otel_scope_name, otel_scope_version)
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
      #
      # The part after "or" is a fallback. If a deploy changes a label that "without" lacks, the first part forgets the old
      # keys. So the fallback groups by the usual labels of a database, and fires if no process has seen those keys for 15 minutes.
      - alert: IdempotencyKeysDeletedEarly
        expr: >-
          (
            min(0 < idempotency_oldest_key_seconds < idempotency_retry_horizon_seconds)
            without (instance, exported_instance, service_instance_id, pod, kubernetes_pod_name, k8s_pod_name, k8s_pod_uid, node, k8s_node_name,
              host_name, cloud_availability_zone, statefulset_kubernetes_io_pod_name, apps_kubernetes_io_pod_index, k8s_replicaset_name, pod_template_hash,
              rollouts_pod_template_hash, controller_revision_hash, chart, helm_sh_chart, version, app_kubernetes_io_version, service_version, otel_scope_name, otel_scope_version)
            < time() - 60 * 60 + max_over_time((
              max(idempotency_oldest_key_seconds > 0)
              without (instance, exported_instance, service_instance_id, pod, kubernetes_pod_name, k8s_pod_name, k8s_pod_uid, node, k8s_node_name,
                host_name, cloud_availability_zone, statefulset_kubernetes_io_pod_name, apps_kubernetes_io_pod_index, k8s_replicaset_name, pod_template_hash,
                rollouts_pod_template_hash, controller_revision_hash, chart, helm_sh_chart, version, app_kubernetes_io_version, service_version, otel_scope_name, otel_scope_version)
              - time()
            )[2d:1m])
          )
          or on (job, namespace, database, app, cluster, env, exported_job, exported_namespace, k8s_namespace_name, deployment_environment_name, source)
          (
            max(max_over_time(idempotency_oldest_key_seconds[15m]))
              by (job, namespace, database, app, cluster, env, exported_job, exported_namespace, k8s_namespace_name, deployment_environment_name, source)
            < max(idempotency_retry_horizon_seconds and idempotency_oldest_key_seconds > 0)
              by (job, namespace, database, app, cluster, env, exported_job, exported_namespace, k8s_namespace_name, deployment_environment_name, source)
            < max(max_over_time(idempotency_oldest_key_seconds[1d]) - 60 * 60)
              by (job, namespace, database, app, cluster, env, exported_job, exported_namespace, k8s_namespace_name, deployment_environment_name, source)
          )
        labels:
          severity: critical
        annotations:
          summary: 'Keys of source {{ $labels.source }} were deleted, and none is older than {{ $value | humanizeDuration }}'
          description: The provider retries for longer than that, so a late retry is processed again. Find what deletes the keys.
          runbook_url: https://github.com/gorm-idempotency/idempotency/blob/main/docs/operations.md#deleted-early

  # idempotency_findings comes from ObserveTable, and idempotency_finding from the recipe. The findings old-failures,
  # dead-letters, failing-messages, stalled-inbox, inbox-table and failures-table have their own rules.
  - name: idempotency-findings
    rules:
      - alert: IdempotencyCritical
        expr: >-
          max(
            idempotency_findings{check=~"schema|inbox-schema|privileges|api-access|deleted-early|outside-group"} > 0
            or idempotency_finding{severity="critical"} > 0
          )
          without (severity, instance, exported_instance, service_instance_id, pod, kubernetes_pod_name, k8s_pod_name, k8s_pod_uid, node, k8s_node_name,
            host_name, cloud_availability_zone, statefulset_kubernetes_io_pod_name, apps_kubernetes_io_pod_index, k8s_replicaset_name, pod_template_hash,
            rollouts_pod_template_hash, controller_revision_hash, chart, helm_sh_chart, version, app_kubernetes_io_version, service_version, otel_scope_name, otel_scope_version)
        labels:
          severity: critical
        annotations:
          summary: 'idempotency doctor reports {{ $labels.check }}'
          description: Deliveries fail, events can be processed twice, or responses are exposed. Act now.
          runbook_url: 'https://github.com/gorm-idempotency/idempotency/blob/main/docs/operations.md#{{ $labels.check }}'

      - alert: IdempotencyWarning
        expr: >-
          max(
            idempotency_findings{check!~"schema|inbox-schema|privileges|api-access|deleted-early|outside-group|old-failures|dead-letters|failing-messages|stalled-inbox|inbox-table|failures-table"} > 0
            or idempotency_finding{severity="warning", check!~"old-failures|dead-letters|failing-messages|stalled-inbox|inbox-table|failures-table"} > 0
          )
          without (severity, instance, exported_instance, service_instance_id, pod, kubernetes_pod_name, k8s_pod_name, k8s_pod_uid, node, k8s_node_name,
            host_name, cloud_availability_zone, statefulset_kubernetes_io_pod_name, apps_kubernetes_io_pod_index, k8s_replicaset_name, pod_template_hash,
            rollouts_pod_template_hash, controller_revision_hash, chart, helm_sh_chart, version, app_kubernetes_io_version, service_version, otel_scope_name, otel_scope_version)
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
      # This rule groups by the usual labels of a database. With "without", a label missing from that list would fire it after each deploy.
      - alert: IdempotencyMetricsAbsent
        expr: >-
          (absent(idempotency_findings) and absent(idempotency_keys))
          or on () (
            group(last_over_time(idempotency_findings[1d]) or last_over_time(idempotency_keys[1d]))
              by (job, namespace, database, app, cluster, env, exported_job, exported_namespace, k8s_namespace_name, deployment_environment_name)
            unless group(idempotency_findings or idempotency_keys)
              by (job, namespace, database, app, cluster, env, exported_job, exported_namespace, k8s_namespace_name, deployment_environment_name)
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
        expr: >-
          max(idempotency_inbox_readable == 0)
          without (instance, exported_instance, service_instance_id, pod, kubernetes_pod_name, k8s_pod_name, k8s_pod_uid, node, k8s_node_name,
            host_name, cloud_availability_zone, statefulset_kubernetes_io_pod_name, apps_kubernetes_io_pod_index, k8s_replicaset_name, pod_template_hash,
            rollouts_pod_template_hash, controller_revision_hash, chart, helm_sh_chart, version, app_kubernetes_io_version, service_version, otel_scope_name, otel_scope_version)
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The inbox table cannot be read, so dead letters would go unnoticed
          description: Run "idempotency doctor" as the same role to see the reason.
          runbook_url: https://github.com/gorm-idempotency/idempotency/blob/main/docs/operations.md#inbox-table

      - alert: IdempotencyFailuresUnreadable
        expr: >-
          max(idempotency_failures_readable == 0)
          without (instance, exported_instance, service_instance_id, pod, kubernetes_pod_name, k8s_pod_name, k8s_pod_uid, node, k8s_node_name,
            host_name, cloud_availability_zone, statefulset_kubernetes_io_pod_name, apps_kubernetes_io_pod_index, k8s_replicaset_name, pod_template_hash,
            rollouts_pod_template_hash, controller_revision_hash, chart, helm_sh_chart, version, app_kubernetes_io_version, service_version, otel_scope_name, otel_scope_version)
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The failures table cannot be read, so failed events would go unnoticed
          description: Run "idempotency doctor" as the same role to see the reason.
          runbook_url: https://github.com/gorm-idempotency/idempotency/blob/main/docs/operations.md#failures-table

      - alert: IdempotencyOldestKeyUnreadable
        expr: >-
          max(idempotency_retry_horizon_seconds unless idempotency_oldest_key_seconds)
          without (instance, exported_instance, service_instance_id, pod, kubernetes_pod_name, k8s_pod_name, k8s_pod_uid, node, k8s_node_name,
            host_name, cloud_availability_zone, statefulset_kubernetes_io_pod_name, apps_kubernetes_io_pod_index, k8s_replicaset_name, pod_template_hash,
            rollouts_pod_template_hash, controller_revision_hash, chart, helm_sh_chart, version, app_kubernetes_io_version, service_version, otel_scope_name, otel_scope_version)
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'The oldest key of source {{ $labels.source }} cannot be read, so an early deletion would go unnoticed'
          description: Run "idempotency doctor" with this source's horizon to see the reason.
          runbook_url: https://github.com/gorm-idempotency/idempotency/blob/main/docs/reference/recipes.md#keys-that-are-deleted-too-early

      # Only for the recipe: node_exporter keeps serving a file that is no longer updated.
      - alert: IdempotencyDoctorStopped
        expr: >-
          max(time() - node_textfile_mtime_seconds{file=~".*keys.prom"} > 15 * 60)
          without (instance, exported_instance, service_instance_id, pod, kubernetes_pod_name, k8s_pod_name, k8s_pod_uid, node, k8s_node_name,
            host_name, cloud_availability_zone, statefulset_kubernetes_io_pod_name, apps_kubernetes_io_pod_index, k8s_replicaset_name, pod_template_hash,
            rollouts_pod_template_hash, controller_revision_hash, chart, helm_sh_chart, version, app_kubernetes_io_version, service_version, otel_scope_name, otel_scope_version)
        labels:
          severity: warning
        annotations:
          summary: 'keys.prom was last written {{ $value | humanizeDuration }} ago'
          description: The job that runs "idempotency doctor" has stopped, so its metrics are stale.
          runbook_url: https://github.com/gorm-idempotency/idempotency/blob/main/docs/operations.md#missing-metrics
