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
              runbook: "docs/operations/runbooks.md#disk-stalled"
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
              runbook: "docs/operations/runbooks.md#unreachable"
