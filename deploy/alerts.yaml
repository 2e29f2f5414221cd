# Prometheus alerting rules; see prometheus.yaml. Test them with `promtool test rules alerts.test.yaml`.
groups:
  # The findings of `rutile doctor`, as the SQL servers see them.
  - name: rutile-health
    rules:
      - alert: RutileProblem
        expr: max by (check) (rutile_health_findings{severity="problem"}) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The check {{ $labels.check }} finds a problem: run rutile doctor."
          runbook: "docs/operating/runbooks.md#{{ $labels.check }}"
      - alert: RutileWarning
        expr: max by (check) (rutile_health_findings{severity="warning"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The check {{ $labels.check }} gives a warning: run rutile doctor."
          runbook: "docs/operating/runbooks.md#{{ $labels.check }}"
      - alert: RutileHealthUnknown
        expr: min(rutile_health_survey_age_seconds) > 120
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No SQL server completes its health checks: run rutile doctor."
          runbook: "docs/operating/runbooks.md#unavailable"
      - alert: RutileProcessDown
        expr: up{job="rutile"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is down. Restart the process."
          runbook: "docs/operating/runbooks.md#unreachable"
  # Rates, and limits that depend on the application.
  - name: rutile-rates
    rules:
      - alert: RutileLateCommit
        expr: increase(rutile_kv_late_commits_total[1h]) > 0
        for: 0m
        labels: { severity: critical }
        annotations:
          summary: "A transaction committed below a resolved timestamp on {{ $labels.instance }}: see its log."
          runbook: "docs/operating/monitoring.md#late-commits"
      - alert: RutileStatementsFail
        expr: sum(rate(rutile_sql_errors_total[5m])) > 0.05 * sum(rate(rutile_sql_questions[5m]))
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "More than 5% of statements are failing: see Statements in the console."
          runbook: "docs/operating/monitoring.md#statement-statistics"
      - alert: RutileBinlogLarge
        expr: max(rutile_sql_binlog_size_bytes) > 100 * 1024 * 1024 * 1024
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The binary log exceeds 100 GiB: shorten its retention or run PURGE BINARY LOGS."
          runbook: "docs/guides/change-data-capture.md#retention-and-monitoring"
      # A job that has stopped, or lags by more than a minute, is a RutileProblem.
      - alert: RutileReplicationLags
        expr: max(rutile_sql_replica_lag_seconds) > 10 or max(rutile_health_way_back_lag_seconds) > 10
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A migration, a standby or the way back stays more than 10 seconds behind."
          runbook: "docs/operating/runbooks.md#replication-behind"
  # PD's view, for as long as no SQL server runs the health checks.
  - name: rutile-without-sql
    rules:
      - alert: RutileNoLeader
        expr: max(rutile_pd_raft{name="leads"}) == 0 unless on () rutile_health_survey_age_seconds
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "PD has no leader and the cluster is unavailable. Restart the PD members that are down."
          runbook: "docs/operating/runbooks.md#no-quorum"
      - alert: RutileStoreDown
        expr: sum(rutile_pd_store_states{state=~"Disconnected|Down"}) > 0 unless on () rutile_health_survey_age_seconds
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "A store is disconnected or down: see rutile ctl stores."
          runbook: "docs/operating/runbooks.md#unreachable"
      - alert: RutileReplicasMissing
        expr: max(rutile_pd_regions_lacking_replicas) > 0 unless on () rutile_health_survey_age_seconds
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} regions are under-replicated. Do not stop any store."
          runbook: "docs/operating/runbooks.md#replicas-missing"
      - alert: RutileDiskFilling
        expr: >-
          rutile_pd_store_bytes{kind="available"} / ignoring (kind) rutile_pd_store_bytes{kind="capacity"} < 0.15
          unless on () rutile_health_survey_age_seconds
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.store }} is low on disk space. Add a store or free up space."
          runbook: "docs/operating/runbooks.md#disk-filling"
