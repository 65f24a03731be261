# A Prometheus alert rule for the services that Prometheus discovers through Quorate. In `ap`, and
# without an agent, a failing target disappears, so the usual rule `up == 0` stays silent.
# docs/guides/prometheus.md explains this rule and its limits.
#
# The rule covers every job. If other jobs lose targets routinely, as those of Kubernetes do, replace
# `up[1h]` with a selector such as `up{job=~"web|api"}[1h]`.
groups:
  - name: quorate-targets
    rules:
      # The alert ends one hour after the last scrape, even if the instance is still dead.
      - alert: QuorateTargetVanished
        expr: max_over_time(up[1h]) unless on (job, instance) up
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is no longer a target of the job {{ $labels.job }}"
          description: Check the instance and its machine, or silence this alert if the removal was planned.
          runbook_url: docs/operations/runbook.md#quoratetargetvanished
