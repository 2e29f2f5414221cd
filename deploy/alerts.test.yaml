# Unit tests of alerts.yaml, for `promtool test rules`.
rule_files: [alerts.yaml]
tests:
  - name: a lasting problem fires with its runbook, and a brief one does not
    interval: 1m
    input_series:
      - { series: 'rutile_health_findings{instance="a",check="disk-stalled",severity="problem"}', values: 0 1 1 1 1 }
      - { series: 'rutile_health_findings{instance="b",check="disk-stalled",severity="problem"}', values: 0 0 0 0 0 }
      - { series: 'rutile_health_findings{instance="a",check="unreachable",severity="problem"}', values: 0 1 0 1 1 }
    alert_rule_test:
      - eval_time: 4m
        alertname: RutileProblem
        exp_alerts:
          - exp_labels: { check: disk-stalled, severity: critical }
            exp_annotations:
              summary: "The check disk-stalled finds a problem: run rutile doctor."
              runbook: "docs/operating/runbooks.md#disk-stalled"
  - name: a stopped replication job is critical, and a lasting lag is a warning
    interval: 1m
    input_series:
      - { series: 'rutile_health_findings{check="replication-stopped",severity="problem"}', values: 1+0x3 }
      - { series: rutile_sql_replica_lag_seconds, values: 0 30+0x12 }
    alert_rule_test:
      - eval_time: 3m
        alertname: RutileProblem
        exp_alerts:
          - exp_labels: { check: replication-stopped, severity: critical }
            exp_annotations:
              summary: "The check replication-stopped finds a problem: run rutile doctor."
              runbook: "docs/operating/runbooks.md#replication-stopped"
      - { eval_time: 5m, alertname: RutileReplicationLags, exp_alerts: [] }
      - eval_time: 12m
        alertname: RutileReplicationLags
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "A migration, a standby or the way back stays more than 10 seconds behind."
              runbook: "docs/operating/runbooks.md#replication-behind"
  - name: a way back that lags is a warning
    interval: 1m
    input_series:
      - { series: rutile_health_way_back_lag_seconds, values: 30+0x12 }
    alert_rule_test:
      - eval_time: 12m
        alertname: RutileReplicationLags
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "A migration, a standby or the way back stays more than 10 seconds behind."
              runbook: "docs/operating/runbooks.md#replication-behind"
  - name: PD's view alerts only once no SQL server runs
    interval: 1m
    input_series:
      - { series: 'rutile_pd_store_states{state="Down"}', values: 1+0x8 }
      - { series: rutile_health_survey_age_seconds, values: 5 5 5 5 stale }
    alert_rule_test:
      - { eval_time: 3m, alertname: RutileStoreDown, exp_alerts: [] }
      - eval_time: 8m
        alertname: RutileStoreDown
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: "A store is disconnected or down: see rutile ctl stores."
              runbook: "docs/operating/runbooks.md#unreachable"
