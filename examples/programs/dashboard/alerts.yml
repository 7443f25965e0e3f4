# Alerts for programs that use logstead. Adapt the limits to what is normal for your program.
groups:
  - name: logstead
    rules:
      - alert: LogsteadDown
        expr: up{job="logstead"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} does not answer"

      - alert: LogsteadPartitionFailed
        expr: logstead_failed_partitions > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} partitions of {{ $labels.store }} accept no records or cannot be read"
          description: "Store::stats says which, and why. Remove the cause, then call Store::recover."

      - alert: LogsteadWorkFails
        expr: logstead_failures > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.store }} has {{ $value }} failures in background work"
          description: "The program's log and Stats::failures say what fails, where and why."

      - alert: LogsteadGroupBehind
        expr: sum by (instance, group, topic) (logstead_group_lag) > 100000
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.group }} is {{ $value }} records of {{ $labels.topic }} behind"

      - alert: LogsteadGroupLagUnknown
        expr: logstead_group_lag_unknown > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The offsets of the group {{ $labels.group }}, or one of its partitions, cannot be read"
          description: "Group::lag says why. Without the name of a group, Store::group_names does."

      - alert: LogsteadGroupKeepsRecords
        expr: sum by (instance, group, topic) (logstead_kept_bytes{group!=""}) > 10e9
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanize1024 }}B of {{ $labels.topic }} are kept only because {{ $labels.group }} has not read them"

      - alert: LogsteadStoreLarge
        expr: sum by (instance) (logstead_bytes) > 100e9
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The store of {{ $labels.instance }} has {{ $value | humanize1024 }}B"

      - alert: LogsteadSyncsSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(logstead_sync_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "One of a hundred syncs takes {{ $value | humanizeDuration }}. Each durable write waits for one."

      - alert: LogsteadRetentionFails
        expr: logstead_retention_failed > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Old records are not deleted. Store::explain_retention says why."

      - alert: LogsteadClockJumped
        expr: logstead_clock_ahead_seconds > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The system clock jumped ahead by {{ $value | humanizeDuration }}, so retention ignores it"
          description: "If the new time is right, call Store::trust_clock."

      - alert: LogsteadTransactionOpen
        expr: logstead_oldest_transaction_seconds > 120
        labels:
          severity: warning
        annotations:
          summary: "A transaction has been open for {{ $value | humanizeDuration }}. Consumers of committed records wait for it."
