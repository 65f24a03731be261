# Tests of alerts.yaml: promtool test rules alerts.test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 30s
tests:
  - name: a healthy cluster raises no alert
    interval: 30s
    input_series:
      - {series: 'up{job="quorate",instance="a"}', values: '1x40'}
      - {series: 'quorate_cp_has_quorum{instance="a"}', values: '1x40'}
      - {series: 'quorate_cp_has_leader{instance="a"}', values: '1x40'}
      - {series: 'quorate_cp_leader_changes_total{instance="a"}', values: '1 1 2x38'}
      - {series: 'quorate_cp_log_sync_duration_seconds_bucket{instance="a",le="0.005"}', values: '0+100x40'}
      - {series: 'quorate_cp_log_sync_duration_seconds_bucket{instance="a",le="+Inf"}', values: '0+101x40'}
      - {series: 'quorate_command_duration_seconds_bucket{instance="a",mode="cp",le="0.01"}', values: '0+100x40'}
      - {series: 'quorate_command_duration_seconds_bucket{instance="a",mode="cp",le="+Inf"}', values: '0+100x40'}
      - {series: 'quorate_disk_free_bytes{instance="a"}', values: '50x40'}
      - {series: 'quorate_disk_size_bytes{instance="a"}', values: '100x40'}
      # A change history at its limit is normal.
      - {series: 'quorate_memory_used_bytes{instance="a",mode="cp",share="events"}', values: '100x40'}
      - {series: 'quorate_memory_limit_bytes{instance="a",mode="cp",share="events"}', values: '100x40'}
      - {series: 'quorate_table_limit_bytes{instance="a",mode="cp",server="a",resource="memory"}', values: '100x40'}
      - {series: 'quorate_broken_links{instance="a"}', values: '0x10 6 0x29'}
      - {series: 'quorate_cp_behind_entries{instance="a",peer="2"}', values: '5x40'}
      - {series: 'quorate_http_requests_total{instance="a",code="name_taken"}', values: '0+100x40'}
      - {series: 'quorate_http_connections_refused_total{instance="a"}', values: '3x40'}
      - {series: 'quorate_peer_refused{instance="a",peer="2"}', values: '0x40'}
      # The server restarts once.
      - {series: 'quorate_ap_is_sure{instance="a"}', values: '0 1x18 0 1x19'}
      - {series: 'quorate_ap_conflicts{instance="a"}', values: '7x40'}
      - {series: 'quorate_log_lines_dropped_total{instance="a"}', values: '9x40'}
      - {series: 'quorate_certificate_expiry_timestamp_seconds{instance="a",file="tls-cert"}', values: '7776000x40'}
      - {series: 'quorate_reload_failed{instance="a",file="tls-cert"}', values: '0x10 1 0x29'}
    promql_expr_test:
      - {expr: 'count(ALERTS) or vector(0)', eval_time: 15m, exp_samples: [{labels: '{}', value: 0}]}
      - {expr: 'count(max_over_time(ALERTS{alertstate="firing"}[20m])) or vector(0)', eval_time: 20m, exp_samples: [{labels: '{}', value: 0}]}

  - name: each problem raises its alert
    interval: 30s
    input_series:
      - {series: 'up{job="quorate",instance="down"}', values: '0x40'}
      - {series: 'up{job="quorate",instance="up"}', values: '1x40'}
      - {series: 'quorate_cp_has_quorum{instance="cut-off"}', values: '0x40'}
      - {series: 'quorate_cp_has_leader{instance="cut-off"}', values: '0x40'}
      - {series: 'quorate_ap_is_sure{instance="cut-off"}', values: '1x20 0x20'}
      - {series: 'quorate_cp_failure_tolerance{instance="fragile"}', values: '0x40'}
      - {series: 'quorate_cp_voters{instance="fragile"}', values: '4x40'}
      - {series: 'quorate_cp_is_leader{instance="fragile"}', values: '1x40'}
      - {series: 'quorate_cp_has_quorum{instance="leaderless"}', values: '1x40'}
      - {series: 'quorate_cp_has_leader{instance="leaderless"}', values: '0x40'}
      - {series: 'quorate_cp_leader_changes_total{instance="elections"}', values: '0+1x40'}
      - {series: 'quorate_cp_log_sync_duration_seconds_bucket{instance="slow",le="0.25"}', values: '0x40'}
      - {series: 'quorate_cp_log_sync_duration_seconds_bucket{instance="slow",le="0.5"}', values: '0+100x40'}
      - {series: 'quorate_cp_log_sync_duration_seconds_bucket{instance="slow",le="+Inf"}', values: '0+100x40'}
      - {series: 'quorate_command_duration_seconds_bucket{instance="slow",mode="cp",le="1"}', values: '0x40'}
      - {series: 'quorate_command_duration_seconds_bucket{instance="slow",mode="cp",le="2.5"}', values: '0+100x40'}
      - {series: 'quorate_command_duration_seconds_bucket{instance="slow",mode="cp",le="+Inf"}', values: '0+100x40'}
      - {series: 'quorate_disk_stalled_seconds{instance="hanging"}', values: '0+30x40'}
      - {series: 'quorate_disk_free_bytes{instance="full"}', values: '10x40'}
      - {series: 'quorate_disk_size_bytes{instance="full"}', values: '100x40'}
      - {series: 'quorate_memory_used_bytes{instance="filled",mode="ap",share="table"}', values: '75x40'}
      - {series: 'quorate_table_limit_bytes{instance="filled",mode="ap",server="node-4",resource="memory"}', values: '100x40'}
      - {series: 'quorate_memory_used_bytes{instance="small-disk",mode="cp",share="table"}', values: '33x40'}
      - {series: 'quorate_table_limit_bytes{instance="small-disk",mode="cp",server="node-1",resource="disk"}', values: '40x40'}
      - {series: 'quorate_broken_links{instance="mtu"}', values: '2x40'}
      - {series: 'process_resident_memory_bytes{instance="large"}', values: '95x40'}
      - {series: 'quorate_memory_budget_bytes{instance="large"}', values: '100x40'}
      - {series: 'quorate_cp_behind_entries{instance="leader",peer="2"}', values: '50000x40'}
      - {series: 'quorate_http_requests_overloaded_total{instance="busy"}', values: '0+10x40'}
      - {series: 'quorate_peer_refused{instance="refused",peer="2"}', values: '1x40'}
      - {series: 'quorate_ap_conflicts{instance="conflicts"}', values: '0x20 1x20'}
      - {series: 'quorate_log_lines_dropped_total{instance="stuck-log"}', values: '0x20 1x20'}
      - {series: 'quorate_certificate_expiry_timestamp_seconds{instance="old",file="tls-cert"}', values: '86400x40'}
      - {series: 'quorate_reload_failed{instance="typo",file="credentials"}', values: '1x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="QuorateNodeDown",instance="down"}', value: 1}
          - {labels: '{alertname="QuorateNoQuorum",instance="cut-off"}', value: 1}
          - {labels: '{alertname="QuorateUnsure",instance="cut-off"}', value: 1}
          - {labels: '{alertname="QuorateNoFailureTolerance",instance="fragile"}', value: 1}
          - {labels: '{alertname="QuorateNoLeader",instance="leaderless"}', value: 1}
          - {labels: '{alertname="QuorateManyElections",instance="elections"}', value: 1}
          - {labels: '{alertname="QuorateSlowDisk",instance="slow"}', value: 1}
          - {labels: '{alertname="QuorateSlowWrites",instance="slow"}', value: 1}
          - {labels: '{alertname="QuorateDiskHangs",instance="hanging"}', value: 1}
          - {labels: '{alertname="QuorateDiskNearlyFull",instance="full"}', value: 1}
          - {labels: '{alertname="QuorateRegistryNearlyFull",instance="filled"}', value: 1}
          - {labels: '{alertname="QuorateRegistryNearlyFull",instance="small-disk"}', value: 1}
          - {labels: '{alertname="QuorateLinkBroken",instance="mtu"}', value: 1}
          - {labels: '{alertname="QuorateMemoryNearlyUsed",instance="large"}', value: 1}
          - {labels: '{alertname="QuorateNodeBehind",instance="leader"}', value: 1}
          - {labels: '{alertname="QuorateOverload",instance="busy"}', value: 1}
          - {labels: '{alertname="QuoratePeerRefused",instance="refused"}', value: 1}
          - {labels: '{alertname="QuorateConflicts",instance="conflicts"}', value: 1}
          - {labels: '{alertname="QuorateLogLinesDropped",instance="stuck-log"}', value: 1}
          - {labels: '{alertname="QuorateCertificateEnds",instance="old"}', value: 1}
          - {labels: '{alertname="QuorateReloadFailed",instance="typo"}', value: 1}

  - name: only different clusters within one job raise an alert
    interval: 30s
    input_series:
      - {series: 'quorate_cluster_info{job="split",instance="a",cluster_id="1"}', values: '1x10'}
      - {series: 'quorate_cluster_info{job="split",instance="b",cluster_id="1"}', values: '1x10'}
      - {series: 'quorate_cluster_info{job="split",instance="c",cluster_id="2"}', values: '1x10'}
      - {series: 'quorate_cluster_info{job="healthy",instance="d",cluster_id="3"}', values: '1x10'}
      - {series: 'quorate_cluster_info{job="healthy",instance="e",cluster_id="3"}', values: '1x10'}
      - {series: 'quorate_cluster_info{job="restored",instance="f",cluster_id="4"}', values: '1 1 stale'}
      - {series: 'quorate_cluster_info{job="restored",instance="f",cluster_id="5"}', values: '_ _ 1x8'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="QuorateMultipleClusters",job="split"}', value: 1}

  - name: different credentials raise an alert, unless a change is just being rolled out
    interval: 1m
    input_series:
      - {series: 'quorate_credentials_info{instance="a",cluster_id="missed",digest="old"}', values: '1x10'}
      - {series: 'quorate_credentials_info{instance="b",cluster_id="missed",digest="new"}', values: '1x10'}
      - {series: 'quorate_credentials_info{instance="c",cluster_id="done",digest="old"}', values: '1 1 1 stale'}
      - {series: 'quorate_credentials_info{instance="d",cluster_id="done",digest="new"}', values: '1x10'}
      - {series: 'quorate_credentials_generation{instance="e",cluster_id="behind"}', values: '4x10'}
      - {series: 'quorate_credentials_generation{instance="f",cluster_id="behind"}', values: '5x10'}
      - {series: 'quorate_credentials_generation{instance="g",cluster_id="busy"}', values: '4+2x10'}
      - {series: 'quorate_credentials_generation{instance="h",cluster_id="busy"}', values: '5+2x10'}
    promql_expr_test:
      - expr: count by (alertname, cluster_id) (max_over_time(ALERTS{alertstate="firing"}[9m]))
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="QuorateCredentialsDiffer",cluster_id="missed"}', value: 1}
          - {labels: '{alertname="QuorateCredentialsDiffer",cluster_id="behind"}', value: 1}

  - name: a total outage is critical, even if the targets vanish
    interval: 1m
    input_series:
      - {series: 'up{job="quorate",instance="a"}', values: '1 1 0 0 0 0 stale'}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="QuorateAllServersDown",alertstate="firing"})', eval_time: 4m, exp_samples: [{labels: '{}', value: 1}]}
      - {expr: 'count(ALERTS{alertname="QuorateAllServersDown",alertstate="firing"})', eval_time: 20m, exp_samples: [{labels: '{}', value: 1}]}

  - name: backups that stop or never begin raise an alert, and a restart does not
    interval: 5m
    input_series:
      - {series: 'quorate_cluster_info{cluster_id="never"}', values: '1x60'}
      - {series: 'quorate_cluster_info{cluster_id="stopped"}', values: '1x60'}
      - {series: 'quorate_backup_timestamp_seconds{cluster_id="stopped"}', values: '1x60'}
      - {series: 'quorate_cluster_info{cluster_id="restarts"}', values: '1x60'}
      - {series: 'quorate_backup_timestamp_seconds{cluster_id="restarts"}', values: '1 _x11 3600 _x11 7200 _x11 10800 _x11 14400'}
    promql_expr_test:
      - expr: count by (cluster_id) (ALERTS{alertname="QuorateBackupTooOld",alertstate="firing"})
        eval_time: 4h
        exp_samples:
          - {labels: '{cluster_id="never"}', value: 1}
          - {labels: '{cluster_id="stopped"}', value: 1}

  - name: an agent's restart and a short maintenance raise no alert
    interval: 30s
    input_series:
      - {series: 'up{job="quorate-agent",instance="a"}', values: '1x10 0 1x29'}
      - {series: 'quorate_agent_copy_current{job="quorate-agent",instance="a"}', values: '1x10 0 1x29'}
      - {series: 'quorate_agent_critical_checks{job="quorate-agent",instance="a"}', values: '0x10 1x6 0x23'}
      - {series: 'quorate_agent_unlisted_instances{job="quorate-agent",instance="a"}', values: '0x10 1 0x29'}
      - {series: 'quorate_agent_provisional_registrations{job="quorate-agent",instance="a"}', values: '0x10 1 0x29'}
      - {series: 'quorate_agent_definition_errors{job="quorate-agent",instance="a"}', values: '0x10 1 0x29'}
      - {series: 'quorate_agent_node_name_conflicts{job="quorate-agent",instance="a"}', values: '0x10 1 0x29'}
    promql_expr_test:
      - {expr: 'count(max_over_time(ALERTS{alertstate="firing"}[20m])) or vector(0)', eval_time: 20m, exp_samples: [{labels: '{}', value: 0}]}

  - name: each problem of an agent raises its alert
    interval: 30s
    input_series:
      - {series: 'up{job="quorate-agent",instance="down"}', values: '0x40'}
      - {series: 'quorate_agent_copy_current{job="quorate-agent",instance="stale"}', values: '0x40'}
      - {series: 'quorate_agent_critical_checks{job="quorate-agent",instance="failing"}', values: '1x40'}
      - {series: 'quorate_agent_unlisted_instances{job="quorate-agent",instance="unlisted"}', values: '1x40'}
      - {series: 'quorate_agent_provisional_registrations{job="quorate-agent",instance="waiting"}', values: '1x40'}
      - {series: 'quorate_agent_definition_errors{job="quorate-agent",instance="typo"}', values: '1x40'}
      - {series: 'quorate_agent_node_name_conflicts{job="quorate-agent",instance="twin"}', values: '1x40'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="QuorateAgentDown",instance="down"}', value: 1}
          - {labels: '{alertname="QuorateAgentCopyStale",instance="stale"}', value: 1}
          - {labels: '{alertname="QuorateAgentCriticalChecks",instance="failing"}', value: 1}
          - {labels: '{alertname="QuorateAgentUnlistedInstances",instance="unlisted"}', value: 1}
          - {labels: '{alertname="QuorateAgentProvisionalRegistrations",instance="waiting"}', value: 1}
          - {labels: '{alertname="QuorateAgentDefinitionErrors",instance="typo"}', value: 1}
          - {labels: '{alertname="QuorateAgentNodeNameConflict",instance="twin"}', value: 1}
