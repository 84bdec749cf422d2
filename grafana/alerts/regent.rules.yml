# Alerts for Prometheus. Each names its runbook in docs/operations.md.
groups:
  - name: regent
    rules:
      - alert: RegentDown
        expr: up{job="regent"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "A broker does not answer its scrape. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentdown
      - alert: RegentDatabaseAway
        expr: increase(regent_db_errors_total{kind="unavailable"}[1m]) > 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "A broker gets no connection to PostgreSQL. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentdatabaseaway
      - alert: RegentCommitOutcomesUnknown
        expr: increase(regent_db_errors_total{kind="outcome_unknown"}[5m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "Connections broke in the middle of a statement or commit. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentcommitoutcomesunknown
      - alert: RegentCorruptRow
        expr: increase(regent_db_errors_total{kind="corrupt"}[10m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "A stored row breaks an invariant. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentcorruptrow
      - alert: RegentOverloaded
        expr: rate(regent_errors_total{kind="overloaded"}[1m]) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Requests are refused with 429. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentoverloaded
      - alert: RegentServerErrors
        expr: sum by (instance) (rate(regent_http_requests_total{status="5xx"}[1m])) / sum by (instance) (rate(regent_http_requests_total[1m])) > 0.01
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "More than 1 % of requests fail. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentservererrors
      - alert: RegentPushFlushFailed
        expr: increase(regent_push_flush_failures_total[5m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "Pushes were given up and answered *failed*. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentpushflushfailed
      - alert: RegentCommitsSlow
        expr: histogram_quantile(0.99, sum by (le, instance) (rate(regent_db_statement_seconds_bucket{statement="commit of push"}[5m]))) > 0.25
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "One commit in a hundred takes more than a quarter of a second. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentcommitsslow
      - alert: RegentPoolExhausted
        expr: queen_db_pool_active >= regent_db_pool_max
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "All connections have been in use for five minutes. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentpoolexhausted
      - alert: RegentPopsWaitForTurn
        expr: min_over_time(regent_pop_waiting[5m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Pops have been waiting for their turn to claim for five minutes. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentpopswaitforturn
      - alert: RegentDeliveriesOld
        expr: histogram_quantile(0.5, sum by (le, instance) (rate(regent_pop_delivery_age_seconds_bucket[5m]))) > 300
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Half of what is delivered is more than five minutes old. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentdeliveriesold
      - alert: RegentRedeliveries
        expr: sum by (instance) (rate(regent_pop_deliveries_total{attempt="again"}[5m])) / sum by (instance) (rate(regent_pop_deliveries_total[5m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "More than a tenth of the deliveries are repeats. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentredeliveries
      - alert: RegentDeadLetters
        expr: increase(regent_dead_letters_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "Messages went to the dead-letter queue. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentdeadletters
      - alert: RegentAckFlushFailed
        expr: increase(regent_ack_flush_failures_total[5m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "A shared commit of acks failed. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentackflushfailed
      - alert: RegentFastPathCold
        expr: sum by (instance) (rate(regent_ack_hits_total[10m])) / (sum by (instance) (rate(regent_ack_hits_total[10m])) + sum by (instance) (rate(regent_ack_misses_total[10m]))) < 0.5
        for: 30m
        labels:
          severity: info
        annotations:
          summary: "Most acks take full hash resolution. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentfastpathcold
      - alert: RegentBackgroundTaskCrashes
        expr: increase(regent_loop_restarts_total[10m]) > 2
        labels:
          severity: critical
        annotations:
          summary: "A background task keeps crashing. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentbackgroundtaskcrashes
      - alert: RegentBackgroundPassesFail
        expr: increase(regent_loop_passes_total{result="failed"}[10m]) > 3
        labels:
          severity: warning
        annotations:
          summary: "Passes of a background task fail. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentbackgroundpassesfail
      - alert: RegentPostgresRestarted
        expr: increase(regent_postgres_restarts_total[15m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "The embedded PostgreSQL ended by itself and was started again. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentpostgresrestarted
      - alert: RegentMemoryHigh
        expr: queen_process_resident_memory_bytes > 2e9
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "A broker uses more than 2 GB. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentmemoryhigh
      - alert: RegentFileDescriptorsLow
        expr: regent_process_open_fds / regent_process_max_fds > 0.8
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A broker is about to run out of file descriptors. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentfiledescriptorslow
      - alert: RegentNotificationsLost
        expr: increase(regent_peer_notifications_lost_total[10m]) > 0
        labels:
          severity: info
        annotations:
          summary: "Notifications to other brokers could not be sent. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentnotificationslost
      - alert: RegentRetentionBehind
        expr: regent_retention_lag_seconds > 300
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Retention does not keep up: a queue has been due for minutes. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentretentionbehind
      - alert: RegentTimersLate
        expr: queen_timers_oldest_late_seconds > 30
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Timers are due and do not fire. ({{ $labels.instance }})"
          runbook: docs/operations.md#regenttimerslate
      - alert: RegentTimersDead
        expr: increase(regent_timers_total{result="dead"}[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "Messages of timers could not be stored, and are dead letters. ({{ $labels.instance }})"
          runbook: docs/operations.md#regenttimersdead
      - alert: RegentExpiredKeysPileUp
        expr: queen_kv_expiry_lag_seconds > 600
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Rows of expired keys are not deleted. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentexpiredkeyspileup
      - alert: RegentStateQuotaReached
        expr: rate(queen_kv_read_rejected_total{reason="quota"}[5m]) > 0 or rate(queen_timers_schedule_rejected_total{reason="quota"}[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "A tenant is at its quota of keys or timers. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentstatequotareached
      - alert: RegentStatePaused
        expr: regent_state_paused > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "Keys or timers have been paused for half an hour. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentstatepaused
      - alert: RegentSpoolWaits
        expr: queen_file_buffer_pending > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Pushed messages wait on a broker's disk. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentspoolwaits
      - alert: RegentSpoolFails
        expr: increase(queen_file_buffer_failed[10m]) > 0 or increase(regent_spool_records_total{result="quarantined"}[10m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "The disk spool refused messages, or put some aside for good. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentspoolfails
      - alert: RegentStagedPushesHeld
        expr: regent_staged_partitions_held > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Messages that applications have committed cannot be stored. ({{ $labels.instance }})"
          runbook: docs/operations.md#regentstagedpushesheld
