# Tests of target-alerts.yaml: promtool test rules target-alerts.test.yaml
rule_files: [target-alerts.yaml]
evaluation_interval: 30s
tests:
  - name: a target that vanishes raises the alert until it returns, or for an hour
    interval: 30s
    input_series:
      - {series: 'up{job="web",instance="healthy"}', values: '1x160'}
      - {series: 'up{job="web",instance="dead"}', values: '1x9 stale'}
      - {series: 'up{job="web",instance="repaired"}', values: '1x9 stale _x19 1x130'}
      # The last scrapes of a dead instance fail, and no other target of its job is left.
      - {series: 'up{job="db",instance="last"}', values: '1x7 0 0 stale'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="QuorateTargetVanished",alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{instance="dead"}', value: 1}
          - {labels: '{instance="repaired"}', value: 1}
          - {labels: '{instance="last"}', value: 1}
      - expr: count by (instance) (ALERTS{alertstate="firing"})
        eval_time: 64m
        exp_samples:
          - {labels: '{instance="dead"}', value: 1}
          - {labels: '{instance="last"}', value: 1}
      - {expr: 'count(ALERTS) or vector(0)', eval_time: 66m, exp_samples: [{labels: '{}', value: 0}]}

  - name: a short restart, new metadata and a failing scrape raise no alert
    interval: 30s
    input_series:
      - {series: 'up{job="web",instance="restarted"}', values: '1x9 stale 1x29'}
      - {series: 'up{job="web",instance="moved",rack="b2"}', values: '1x9 stale'}
      - {series: 'up{job="web",instance="moved",rack="c3"}', values: '_x10 1x30'}
      # The usual rule covers this target.
      - {series: 'up{job="web",instance="listed"}', values: '1x9 0x30'}
    promql_expr_test:
      - {expr: 'count(max_over_time(ALERTS{alertstate="firing"}[20m])) or vector(0)', eval_time: 20m, exp_samples: [{labels: '{}', value: 0}]}
