# Prometheus alerting rules; see prometheus.yaml.
groups:
  - name: rutile
    rules:
      - alert: RutileProcessDown
        expr: up{job="rutile"} == 0
        for: 2m
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.instance }} is down. Restart the process." }
      - alert: RutileNoLeader
        expr: max(rutile_pd_raft{name="leads"}) == 0
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "PD has no leader and the cluster is unavailable. Restart the PD members that are down." }
      - alert: RutileStoreDown
        expr: sum(rutile_pd_store_states{state=~"Disconnected|Down"}) > 0
        for: 2m
        labels: { severity: critical }
        annotations: { summary: "A store is disconnected or down: see rutile ctl stores." }
      - alert: RutileReplicasMissing
        expr: max(rutile_pd_regions_lacking_replicas) > 0
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "{{ $value }} regions are under-replicated. Do not stop any store." }
      - alert: RutileReplicasDiffer
        expr: rutile_kv_consistency_errors_total > 0
        for: 0m
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.instance }} failed a replica consistency check. Decommission it." }
      - alert: RutileLateCommit
        expr: increase(rutile_kv_late_commits_total[1h]) > 0
        for: 0m
        labels: { severity: critical }
        annotations: { summary: "A transaction committed below a resolved timestamp on {{ $labels.instance }}: see its log." }
      - alert: RutileChangeFeedStopped
        expr: max(rutile_sql_binlog_stopped) + max(rutile_sql_backups_stopped) > 0
        for: 0m
        labels: { severity: critical }
        annotations: { summary: "The binary log or a continuous backup has missed a transaction and stopped: run rutile doctor." }
      - alert: RutileDiskFilling
        expr: rutile_pd_store_bytes{kind="available"} / ignoring (kind) rutile_pd_store_bytes{kind="capacity"} < 0.15
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.store }} is low on disk space. Add a store or free up space." }
      - alert: RutileDiskSlow
        expr: histogram_quantile(0.99, sum by (le, instance) (rate(rutile_kv_raft_log_write_seconds_bucket[2m]))) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "Slow Raft log writes on {{ $labels.instance }} are delaying commits." }
      - alert: RutileStatementsFail
        expr: sum(rate(rutile_sql_errors_total[5m])) > 0.05 * sum(rate(rutile_sql_questions[5m]))
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "More than 5% of statements are failing: see Statements in the console." }
      - alert: RutileBackupBehind
        expr: max(rutile_sql_backup_lag_seconds) > 300
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "A continuous backup is {{ $value }} s behind: see SHOW BACKUPS." }
      - alert: RutileBinlogBehind
        expr: max(rutile_sql_binlog_lag_seconds) > 60
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "The binary log is {{ $value }} s behind and holds back garbage collection: see the SQL servers' logs." }
      - alert: RutileBinlogLarge
        expr: max(rutile_sql_binlog_size_bytes) > 100 * 1024 * 1024 * 1024
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "The binary log exceeds 100 GiB: shorten its retention or run PURGE BINARY LOGS." }
      - alert: RutileXaTransactionOld
        expr: max(rutile_sql_xa_prepared_oldest_seconds) > 300
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "An XA transaction has been prepared for {{ $value }} s and holds locks: see XA RECOVER." }
      - alert: RutileCertificateEnds
        expr: rutile_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        for: 0m
        labels: { severity: warning }
        annotations: { summary: "The certificate of {{ $labels.instance }} expires within 30 days. Renew it with rutile cert node." }
