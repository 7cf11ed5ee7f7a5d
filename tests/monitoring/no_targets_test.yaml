# The one rule that is about all clusters, so its test has no healthy cluster. See alerts_test.yaml for the form.
rule_files: [../../docs/monitoring/alerts.yaml]

tests:
  - name: no job has the name of a cluster
    interval: 1m
    input_series:
      - {series: 'up{job="store", instance="a"}', values: 1x10}
    promql_expr_test:
      - expr: &firing 'group by (alertname, job, namespace) (ALERTS{alertstate="firing"})'
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="EtchNoTargets"}', value: 1}
