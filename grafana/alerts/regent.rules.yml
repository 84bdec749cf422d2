# Prometheus alert rules. Each alert links to its runbook in docs/runbooks.md.
#
# An incident should fire one or two alerts. A rule about something that the brokers share therefore fires once per installation. The
# labels cluster, namespace, job, env and cell identify an installation, and each of them is optional.
# A rule about a symptom is silent `unless` the same broker reports its cause, so other installations cannot silence it. Its `for`
# gives the cause the time to appear.
# A rate needs two samples, so ranges are at least 150s, which allows one scrape a minute.
groups:
  # The essential alerts.
  - name: regent
    rules:
      - alert: RegentDown
        # Under another job name, a broker is recognised by its Kubernetes label, or by what it reported in the last week.
        expr: up == 0 and on (job, instance) (up{job="regent"} or up{app_kubernetes_io_name="regent"} or last_over_time(queen_uptime_seconds[7d]))
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Prometheus cannot scrape a broker ({{ $labels.instance }}{{ with $labels.cell }} in {{ . }}{{ end }})"
          runbook: docs/runbooks.md#regentdown
      - alert: RegentBrokersGone
        # When service discovery removes a target, `up` disappears with it. After a day, only a Prometheus without any broker still alerts.
        expr: group by (cluster, namespace, job, env, cell) (last_over_time(queen_uptime_seconds[1d])) unless on (cluster, namespace, job, env, cell) (queen_uptime_seconds or ALERTS{alertname="RegentDown"}) or absent_over_time(queen_uptime_seconds[1d]) unless on () ALERTS{alertname="RegentDown"}
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Prometheus has no broker left to scrape{{ with $labels.cell }} (in {{ . }}){{ end }}"
          runbook: docs/runbooks.md#regentbrokersgone
      # One series for each broker that cannot use PostgreSQL, with exactly the labels of its target.
      - record: regent:database_away
        expr: group without (kind, severity) (increase(regent_db_errors_total{kind="unavailable"}[150s]) > 0 or regent_problems{kind="database_unavailable"} > 0)
      - alert: RegentDatabaseAway
        expr: count by (cluster, namespace, job, env, cell) (regent:database_away)
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "Brokers that cannot use PostgreSQL{{ with $labels.cell }} (in {{ . }}){{ end }}: {{ $value }}"
          description: >-
            {{ range printf `increase(regent_db_errors_total{cluster=%q,namespace=%q,job=%q,env=%q,cell=%q,kind="unavailable"}[150s]) > 0` $labels.cluster $labels.namespace $labels.job $labels.env $labels.cell | query | sortByLabel `instance` }}{{ .Labels.instance }} {{ end }}
          runbook: docs/runbooks.md#regentdatabaseaway
      # The alert takes its severity from the metric. While one broker cannot reach PostgreSQL, the others take it for stopped, and warn of its spool.
      - alert: RegentProblem
        expr: max by (cluster, namespace, job, env, cell, kind, severity) (regent_problems > 0 unless (regent_problems{kind=~"held_job"} or regent_problems{kind=~"spooled|spool_stranded|database_.+"} and ignoring (kind, severity) last_over_time(regent:database_away[10m]) or regent_problems{kind="spool_stranded",severity="warning"} and on (cluster, namespace, job, env, cell) regent:database_away or regent_problems{kind="spooled"} and on (cluster, namespace, job, env, cell) ALERTS{alertname="RegentSpoolWaits"}))
        for: 2m
        annotations:
          summary: "Problem {{ $labels.kind }}{{ range $n, $found := printf `max by (queue) (regent_queue_problems{cluster=%q,namespace=%q,job=%q,env=%q,cell=%q,kind=%q,severity=%q})` $labels.cluster $labels.namespace $labels.job $labels.env $labels.cell $labels.kind $labels.severity | query | sortByLabel `queue` }}{{ if $n }},{{ else }} on queue{{ end }} {{ $found.Labels.queue }}{{ end }}{{ with $labels.cell }} (in {{ . }}){{ end }}. Run regent doctor for the remedy."
          description: >-
            Problems of this kind: {{ $value }}
          runbook: docs/runbooks.md#regentproblem
      - alert: RegentServerErrors
        expr: sum without (route, status) (rate(regent_http_requests_total{status="5xx"}[150s])) / sum without (route, status) (rate(regent_http_requests_total[150s])) > 0.01 unless regent:database_away
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: "More than 1% of requests fail with a 5xx status ({{ $labels.instance }}{{ with $labels.cell }} in {{ . }}{{ end }})"
          runbook: docs/runbooks.md#regentservererrors
      - alert: RegentPushFlushFailed
        expr: increase(regent_push_flush_failures_total[5m]) > 0 unless last_over_time(regent:database_away[5m])
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Pushed messages could not be stored in PostgreSQL ({{ $labels.instance }}{{ with $labels.cell }} in {{ . }}{{ end }})"
          runbook: docs/runbooks.md#regentpushflushfailed
      - alert: RegentSpoolFails
        expr: increase(queen_file_buffer_failed[10m]) > 0 or increase(regent_spool_records_total{result="quarantined"}[10m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "The disk spool failed to write messages or quarantined some ({{ $labels.instance }}{{ with $labels.cell }} in {{ . }}{{ end }})"
          runbook: docs/runbooks.md#regentspoolfails
      - alert: RegentSpoolWaits
        expr: sum by (cluster, namespace, job, env, cell) (queen_file_buffer_pending unless regent:database_away) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Pushed messages have been waiting in the disk spool for five minutes{{ with $labels.cell }} (in {{ . }}){{ end }}"
          description: >-
            {{ range printf `queen_file_buffer_pending{cluster=%q,namespace=%q,job=%q,env=%q,cell=%q} > 0` $labels.cluster $labels.namespace $labels.job $labels.env $labels.cell | query | sortByLabel `instance` }}{{ .Labels.instance }} {{ end }}
          runbook: docs/runbooks.md#regentspoolwaits
      - alert: RegentStagedPushesHeld
        expr: max by (cluster, namespace, job, env, cell) (regent_staged_partitions_held unless regent:database_away) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Messages pushed from SQL cannot be moved to their partitions{{ with $labels.cell }} (in {{ . }}){{ end }}"
          runbook: docs/runbooks.md#regentstagedpushesheld
      - alert: RegentTimersLate
        expr: max by (cluster, namespace, job, env, cell) (queen_timers_oldest_late_seconds unless regent:database_away) > 30
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Timers are more than 30 seconds overdue{{ with $labels.cell }} (in {{ . }}){{ end }}"
          runbook: docs/runbooks.md#regenttimerslate
      - alert: RegentCorruptRow
        expr: increase(regent_db_errors_total{kind="corrupt"}[10m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "A broker read a corrupt row from PostgreSQL ({{ $labels.instance }}{{ with $labels.cell }} in {{ . }}{{ end }})"
          runbook: docs/runbooks.md#regentcorruptrow

  # Early warnings and details. You can delete this group, or any rule in it.
  - name: regent-optional
    rules:
      - alert: RegentCommitOutcomesUnknown
        expr: increase(regent_db_errors_total{kind="outcome_unknown"}[5m]) > 0 unless ignoring (kind) last_over_time(regent:database_away[5m])
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Database connections failed during a statement or commit ({{ $labels.instance }}{{ with $labels.cell }} in {{ . }}{{ end }})"
          runbook: docs/runbooks.md#regentcommitoutcomesunknown
      - alert: RegentOverloaded
        expr: rate(regent_errors_total{kind="overloaded"}[150s]) > 0 unless ignoring (kind) regent:database_away
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "A broker is overloaded and is rejecting requests with 429 ({{ $labels.instance }}{{ with $labels.cell }} in {{ . }}{{ end }})"
          runbook: docs/runbooks.md#regentoverloaded
      - alert: RegentCommitsSlow
        expr: histogram_quantile(0.99, sum by (cluster, namespace, job, env, cell, le) (rate(regent_db_statement_seconds_bucket{statement="commit of push"}[5m]) unless ignoring (le, statement) regent:database_away)) > 0.25
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The p99 latency of push commits is above 250 ms{{ with $labels.cell }} (in {{ . }}){{ end }}"
          runbook: docs/runbooks.md#regentcommitsslow
      - alert: RegentPoolExhausted
        expr: queen_db_pool_active >= regent_db_pool_max unless regent:database_away
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "All database connections have been in use for five minutes ({{ $labels.instance }}{{ with $labels.cell }} in {{ . }}{{ end }})"
          runbook: docs/runbooks.md#regentpoolexhausted
      - alert: RegentVacuumBlocked
        expr: max by (cluster, namespace, job, env, cell, kind, holder, fix) (regent_db_vacuum_blocked_seconds) > 900
        labels:
          severity: warning
        annotations:
          summary: "Vacuum has been held back for {{ $value | humanizeDuration }} by {{ $labels.holder }}{{ with $labels.cell }} (in {{ . }}){{ end }}. {{ $labels.fix }}"
          runbook: docs/runbooks.md#regentvacuumblocked
      - alert: RegentPopsWaitForTurn
        expr: min_over_time(regent_pop_waiting[5m]) > 0 unless regent:database_away
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Pops have been queueing inside the broker for five minutes ({{ $labels.instance }}{{ with $labels.cell }} in {{ . }}{{ end }})"
          runbook: docs/runbooks.md#regentpopswaitforturn
      - alert: RegentDeliveriesOld
        expr: histogram_quantile(0.5, sum by (cluster, namespace, job, env, cell, le) (rate(regent_pop_delivery_age_seconds_bucket[5m]) unless ignoring (le, kind, severity) regent_problems{kind=~"group_lagging|held_job|stuck_messages"} > 0)) > 300
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The median age of delivered messages is above five minutes{{ with $labels.cell }} (in {{ . }}){{ end }}"
          runbook: docs/runbooks.md#regentdeliveriesold
      - alert: RegentRedeliveries
        expr: sum by (cluster, namespace, job, env, cell) (rate(regent_pop_deliveries_total{attempt="again"}[5m]) unless ignoring (attempt, kind, severity) regent_problems{kind=~"stuck_messages|held_job|late_acks|dead_letters"} > 0) / sum by (cluster, namespace, job, env, cell) (rate(regent_pop_deliveries_total[5m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "More than 10% of deliveries are redeliveries{{ with $labels.cell }} (in {{ . }}){{ end }}"
          runbook: docs/runbooks.md#regentredeliveries
      - alert: RegentJobHeld
        expr: max by (cluster, namespace, job, env, cell) (regent_problems{kind="held_job"}) > 0
        labels:
          severity: critical
        annotations:
          summary: "A job keeps failing and holds up its partition{{ range printf `max by (queue, group, partition) (regent_held_job_failures{cluster=%q,namespace=%q,job=%q,env=%q,cell=%q})` $labels.cluster $labels.namespace $labels.job $labels.env $labels.cell | query | sortByLabel `queue` }}; {{ .Labels.partition }} of queue {{ .Labels.queue }}, group {{ .Labels.group }}{{ end }}{{ with $labels.cell }} (in {{ . }}){{ end }}"
          description: >-
            Run regent doctor for the error. Fix its cause and retry the job now, or dead-letter it.
          runbook: docs/runbooks.md#regentjobheld
      - alert: RegentPartitionStuck
        expr: sum by (cluster, namespace, job, env, cell) (increase(regent_pop_stuck_deliveries_total[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "A message is redelivered again and again{{ range $n, $found := printf `max by (queue) (regent_queue_problems{cluster=%q,namespace=%q,job=%q,env=%q,cell=%q,kind=%q})` $labels.cluster $labels.namespace $labels.job $labels.env $labels.cell `stuck_messages` | query | sortByLabel `queue` }}{{ if $n }},{{ else }} on queue{{ end }} {{ $found.Labels.queue }}{{ end }}{{ with $labels.cell }} (in {{ . }}){{ end }}, and may block its partition"
          runbook: docs/runbooks.md#regentpartitionstuck
      - alert: RegentDeadLetters
        expr: sum by (cluster, namespace, job, env, cell) (increase(regent_dead_letters_total[10m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "Messages became dead letters{{ range $n, $found := printf `max by (queue) (regent_queue_problems{cluster=%q,namespace=%q,job=%q,env=%q,cell=%q,kind=%q})` $labels.cluster $labels.namespace $labels.job $labels.env $labels.cell `dead_letters` | query | sortByLabel `queue` }}{{ if $n }},{{ else }} on queue{{ end }} {{ $found.Labels.queue }}{{ end }}{{ with $labels.cell }} (in {{ . }}){{ end }}"
          runbook: docs/runbooks.md#regentdeadletters
      - alert: RegentAckFlushFailed
        expr: increase(regent_ack_flush_failures_total[5m]) > 0 unless last_over_time(regent:database_away[5m])
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "A group commit of acks failed ({{ $labels.instance }}{{ with $labels.cell }} in {{ . }}{{ end }})"
          runbook: docs/runbooks.md#regentackflushfailed
      - alert: RegentFastPathCold
        expr: sum by (cluster, namespace, job, env, cell) (rate(regent_ack_misses_total[10m]) unless ignoring (reason, kind, severity) regent_problems{kind=~"stuck_messages|held_job|late_acks|dead_letters"} > 0) / (sum by (cluster, namespace, job, env, cell) (rate(regent_ack_hits_total[10m])) + sum by (cluster, namespace, job, env, cell) (rate(regent_ack_misses_total[10m]))) > 0.5
        for: 30m
        labels:
          severity: info
        annotations:
          summary: "More than half of all acks take the slow path{{ with $labels.cell }} (in {{ . }}){{ end }}"
          runbook: docs/runbooks.md#regentfastpathcold
      - alert: RegentBackgroundTaskCrashes
        expr: increase(regent_loop_restarts_total[10m]) > 2
        labels:
          severity: critical
        annotations:
          summary: "A background task keeps crashing ({{ $labels.instance }}{{ with $labels.cell }} in {{ . }}{{ end }})"
          runbook: docs/runbooks.md#regentbackgroundtaskcrashes
      - alert: RegentBackgroundPassesFail
        expr: count without (loop, result) (increase(regent_loop_passes_total{result="failed"}[10m]) > 3) unless last_over_time(regent:database_away[10m])
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Periodic background tasks keep failing ({{ $labels.instance }}{{ with $labels.cell }} in {{ . }}{{ end }})"
          description: >-
            {{ range printf `increase(regent_loop_passes_total{cluster=%q,namespace=%q,job=%q,env=%q,cell=%q,instance=%q,result="failed"}[10m]) > 3` $labels.cluster $labels.namespace $labels.job $labels.env $labels.cell $labels.instance | query | sortByLabel `loop` }}{{ .Labels.loop }} {{ end }}
          runbook: docs/runbooks.md#regentbackgroundpassesfail
      - alert: RegentPostgresRestarted
        expr: increase(regent_postgres_restarts_total[15m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "The embedded PostgreSQL exited unexpectedly and was restarted ({{ $labels.instance }}{{ with $labels.cell }} in {{ . }}{{ end }})"
          runbook: docs/runbooks.md#regentpostgresrestarted
      - alert: RegentMemoryHigh
        expr: queen_process_resident_memory_bytes > 2e9
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "A broker is using more than 2 GB of memory ({{ $labels.instance }}{{ with $labels.cell }} in {{ . }}{{ end }})"
          runbook: docs/runbooks.md#regentmemoryhigh
      - alert: RegentFileDescriptorsLow
        expr: regent_process_open_fds / regent_process_max_fds > 0.8
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A broker is using more than 80% of its file descriptors ({{ $labels.instance }}{{ with $labels.cell }} in {{ . }}{{ end }})"
          runbook: docs/runbooks.md#regentfiledescriptorslow
      - alert: RegentNotificationsLost
        expr: increase(regent_peer_notifications_lost_total[10m]) > 0 unless last_over_time(regent:database_away[10m])
        for: 2m
        labels:
          severity: info
        annotations:
          summary: "A broker could not send notifications to other brokers ({{ $labels.instance }}{{ with $labels.cell }} in {{ . }}{{ end }})"
          runbook: docs/runbooks.md#regentnotificationslost
      - alert: RegentRetentionBehind
        expr: regent_retention_lag_seconds > 900 unless regent:database_away
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Retention is more than fifteen minutes behind ({{ $labels.instance }}{{ with $labels.cell }} in {{ . }}{{ end }})"
          runbook: docs/runbooks.md#regentretentionbehind
      - alert: RegentQueueGrowing
        expr: max by (cluster, namespace, job, env, cell, queue) (regent_queue_growth_bytes_per_day) > 10485760
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "Queue {{ $labels.queue }}{{ with $labels.cell }} in {{ . }}{{ end }} has no retention and grows by {{ $value | humanize1024 }}B per day"
          description: "regent queue NAME --set retentionEnabled=true --set completedRetentionSeconds=7d"
          runbook: docs/runbooks.md#regentqueuegrowing
      - alert: RegentDiskFilling
        expr: regent_disk_free_bytes < 0.2 * regent_disk_bytes
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The embedded database's disk is more than 80% full ({{ $labels.instance }}{{ with $labels.cell }} in {{ . }}{{ end }})"
          runbook: docs/runbooks.md#regentdiskfilling
      - alert: RegentTimersDead
        expr: sum by (cluster, namespace, job, env, cell) (increase(regent_timers_total{result="dead"}[10m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "Timer messages could not be stored and became dead letters{{ with $labels.cell }} (in {{ . }}){{ end }}"
          runbook: docs/runbooks.md#regenttimersdead
      - alert: RegentExpiredKeysPileUp
        expr: max by (cluster, namespace, job, env, cell) (queen_kv_expiry_lag_seconds unless regent:database_away) > 600
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Expired keys are not being deleted{{ with $labels.cell }} (in {{ . }}){{ end }}"
          runbook: docs/runbooks.md#regentexpiredkeyspileup
      - alert: RegentStateQuotaReached
        expr: sum by (cluster, namespace, job, env, cell) (rate(queen_kv_read_rejected_total{reason="quota"}[5m]) > 0 or rate(queen_timers_schedule_rejected_total{reason="quota"}[5m]) > 0)
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "A tenant has reached its quota of keys or timers{{ with $labels.cell }} (in {{ . }}){{ end }}"
          runbook: docs/runbooks.md#regentstatequotareached
      - alert: RegentStatePaused
        expr: max by (cluster, namespace, job, env, cell, switch) (regent_state_paused) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "The key-value store or timers have been paused for 30 minutes{{ with $labels.cell }} (in {{ . }}){{ end }}"
          runbook: docs/runbooks.md#regentstatepaused
      - alert: RegentStreamStateFull
        expr: sum by (cluster, namespace, job, env, cell) (increase(regent_stream_cycles_total{outcome="state_too_large"}[10m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "A stream query is stuck because its state has reached a size limit{{ with $labels.cell }} (in {{ . }}){{ end }}"
          runbook: docs/runbooks.md#regentstreamstatefull
      - alert: RegentTenantHeld
        expr: max by (cluster, namespace, job, env, cell) (regent_tenant_hold_seconds) > 30
        labels:
          severity: critical
        annotations:
          summary: "A move has been holding a tenant's requests for more than 30 seconds{{ with $labels.cell }} (in {{ . }}){{ end }}"
          runbook: docs/runbooks.md#regenttenantheld
