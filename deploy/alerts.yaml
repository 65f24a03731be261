# Prometheus alert rules for Quorate. They expect the job names "quorate" and "quorate-agent", as in
# docs/operations/monitoring.md.
#
# Each runbook_url is relative to the repository, or to /usr/share/doc/quorate with the Debian package.
# To link to your own copy of docs/:
#   sed -i 's|runbook_url: docs/|runbook_url: https://example.com/quorate/docs/|' alerts.yaml
groups:
  - name: quorate
    rules:
      - alert: QuorateNodeDown
        expr: up{job="quorate"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not responding"
          description: Check that the server is running.
          runbook_url: docs/operations/runbook.md#quoratenodedown

      # The other critical alerts need a server that responds. This one also fires if the targets vanish.
      - alert: QuorateAllServersDown
        expr: count by (job) (max_over_time(up{job="quorate"}[1d])) unless count by (job) (up{job="quorate"} == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No server responds to Prometheus
          description: Check that the servers are running, and the error of the scrapes.
          runbook_url: docs/operations/runbook.md#quorateallserversdown

      - alert: QuorateNoQuorum
        expr: quorate_cp_has_quorum == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot reach a majority, and is rejecting cp requests"
          description: Check for servers that are down or partitioned.
          runbook_url: docs/operations/runbook.md#quoratenoquorum

      # A restart takes less than 5m. A single-server cluster is assumed to be intentional.
      - alert: QuorateNoFailureTolerance
        expr: quorate_cp_failure_tolerance == 0 and quorate_cp_voters > 1 and quorate_cp_is_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: cp loses its quorum if one more server fails
          description: Run "quorate cluster" to find the unhealthy voters.
          runbook_url: docs/operations/runbook.md#quoratenofailuretolerance

      # It is normal for a server to be unsure for 10 s after a start, a pause or a partition.
      - alert: QuorateUnsure
        expr: quorate_ap_is_sure == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is unsure in ap: its responses may omit live services, and http_sd returns 503"
          description: Run "quorate cluster" against this server to see which peers it reaches.
          runbook_url: docs/operations/runbook.md#quorateunsure

      - alert: QuorateNoLeader
        expr: quorate_cp_has_quorum == 1 and quorate_cp_has_leader == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no leader although it can reach a majority"
          description: Look for errors in the logs of all servers.
          runbook_url: docs/operations/runbook.md#quoratenoleader

      - alert: QuorateManyElections
        expr: increase(quorate_cp_leader_changes_total[15m]) > 4
        labels: {severity: warning}
        annotations:
          summary: The leader keeps changing
          description: Look for overloaded machines and packet loss.
          runbook_url: docs/operations/runbook.md#quoratemanyelections

      - alert: QuorateSlowDisk
        expr: histogram_quantile(0.5, rate(quorate_cp_log_sync_duration_seconds_bucket[1m])) > 0.1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} for a log write"
          description: If this server is the leader, run "quorate cluster transfer".
          runbook_url: docs/operations/runbook.md#quorateslowdisk

      - alert: QuorateDiskHangs
        expr: quorate_disk_stalled_seconds > 10
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} has been stalled for {{ $value | humanizeDuration }}"
          description: Check the disk.
          runbook_url: docs/operations/runbook.md#quoratediskhangs

      - alert: QuorateDiskNearlyFull
        expr: quorate_disk_free_bytes / quorate_disk_size_bytes < 0.15
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} has {{ $value | humanizePercentage }} left"
          description: Free up space outside the data directory.
          runbook_url: docs/operations/runbook.md#quoratedisknearlyfull

      - alert: QuorateRegistryNearlyFull
        expr: quorate_memory_used_bytes{share="table"} / ignoring (share, server, resource) group_right quorate_table_limit_bytes > 0.7
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.mode }} at {{ $labels.instance }} has used {{ $value | humanizePercentage }} of what the {{ $labels.resource }} of {{ $labels.server }} allows"
          description: Run "quorate usage" to see who uses the space.
          runbook_url: docs/operations/runbook.md#quorateregistrynearlyfull

      - alert: QuorateMemoryNearlyUsed
        expr: process_resident_memory_bytes / quorate_memory_budget_bytes > 0.9
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is using {{ $value | humanizePercentage }} of its memory budget"
          description: Check quorate_memory_used_bytes and quorate_http_connection_bytes.
          runbook_url: docs/operations/runbook.md#quoratememorynearlyused

      - alert: QuorateNodeBehind
        expr: quorate_cp_behind_entries > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.peer }} is {{ $value }} log entries behind the leader"
          description: Check the server's disk, CPU and network.
          runbook_url: docs/operations/runbook.md#quoratenodebehind

      - alert: QuorateLinkBroken
        expr: quorate_broken_links > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} knows of {{ $value }} broken links between running servers"
          description: Run `quorate cluster`, which shows each link and what it loses.
          runbook_url: docs/operations/runbook.md#quoratelinkbroken

      - alert: QuorateSlowWrites
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(quorate_command_duration_seconds_bucket{mode="cp"}[5m]))) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The p99 latency of cp writes at {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: Compare quorate_cp_log_sync_duration_seconds of all servers.
          runbook_url: docs/operations/runbook.md#quorateslowwrites

      - alert: QuorateOverload
        expr: increase(quorate_http_requests_overloaded_total[5m]) > 0 or increase(quorate_http_connections_refused_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is overloaded and is rejecting requests"
          description: Compare quorate_http_requests_in_flight, _connections, _streams and _body_bytes with their limits.
          runbook_url: docs/operations/runbook.md#quorateoverload

      - alert: QuoratePeerRefused
        expr: quorate_peer_refused == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} and server {{ $labels.peer }} are rejecting each other's connections"
          description: '"quorate cluster" shows the reason.'
          runbook_url: docs/operations/runbook.md#quoratepeerrefused

      # If one job scrapes several clusters on purpose, add the label that tells them apart to both "by" lists.
      - alert: QuorateMultipleClusters
        expr: count by (job) (count by (job, cluster_id) (quorate_cluster_info)) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The servers of job {{ $labels.job }} belong to {{ $value }} different clusters"
          description: Run "quorate cluster" with all servers as --endpoints.
          runbook_url: docs/operations/runbook.md#quoratemultipleclusters

      - alert: QuorateConflicts
        expr: delta(quorate_ap_conflicts[10m]) > 0
        labels: {severity: info}
        annotations:
          summary: Names had two owners in ap, as happens after a partition
          description: '"quorate conflicts" lists the owners that lost a name.'
          runbook_url: docs/operations/runbook.md#quorateconflicts

      - alert: QuorateLogLinesDropped
        expr: increase(quorate_log_lines_dropped_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has dropped log lines, so its audit log may be incomplete"
          description: Check the program or disk that receives the log.
          runbook_url: docs/operations/runbook.md#quorateloglinesdropped

      - alert: QuorateCertificateEnds
        expr: quorate_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate in --{{ $labels.file }} of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: Replace the file.
          runbook_url: docs/operations/runbook.md#quoratecertificateends

      - alert: QuorateAccessTokenEnds
        expr: min by (job, id) (quorate_access_token_expiry_timestamp_seconds) - time()
        labels: {severity: warning}
        annotations:
          summary: "The access token {{ $labels.id }} is still in use, and expires in {{ $value | humanizeDuration }}"
          description: Find it with "quorate credential list", and rotate it.
          runbook_url: docs/operations/runbook.md#quorateaccesstokenends

      # A server forgets the time when it restarts. A new cluster gets 90m for its first hourly backup.
      - alert: QuorateBackupTooOld
        expr: >
          count by (job, cluster_id) (quorate_cluster_info)
          unless count by (job, cluster_id) (time() - max_over_time(quorate_backup_timestamp_seconds[2h]) < 2 * 3600)
        for: 90m
        labels: {severity: warning}
        annotations:
          summary: "The cluster {{ $labels.cluster_id }} has no recent backup"
          description: Read the log of the backup job.
          runbook_url: docs/operations/runbook.md#quoratebackuptooold

      # Servers are scraped at different times, so each only has to have the changes of 2m ago.
      - alert: QuorateCredentialsDiffer
        expr: >
          count by (job, cluster_id) (count by (job, cluster_id, digest) (quorate_credentials_info)) > 1
          or min by (job, cluster_id) (quorate_credentials_generation) < max by (job, cluster_id) (quorate_credentials_generation offset 2m)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The servers of job {{ $labels.job }} accept different access tokens"
          description: Run "quorate cluster", and look for a server that lags behind or has a file of its own.
          runbook_url: docs/operations/runbook.md#quoratecredentialsdiffer

      - alert: QuorateReloadFailed
        expr: quorate_reload_failed == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} failed to reload the file in --{{ $labels.file }}"
          description: Read the server's log. Do not restart the server.
          runbook_url: docs/operations/runbook.md#quoratereloadfailed

  - name: quorate-agent
    rules:
      - alert: QuorateAgentDown
        expr: up{job="quorate-agent"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The agent at {{ $labels.instance }} is not responding"
          description: Check that the agent is running.
          runbook_url: docs/operations/runbook.md#quorateagentdown

      # A failover or a reload makes the copy stale for a moment.
      - alert: QuorateAgentCopyStale
        expr: quorate_agent_copy_current == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The agent at {{ $labels.instance }} has no current copy of the catalog"
          description: Read the agent's log.
          runbook_url: docs/operations/runbook.md#quorateagentcopystale

      # A new check starts as critical, and maintenance mode counts as a critical check.
      - alert: QuorateAgentCriticalChecks
        expr: quorate_agent_critical_checks > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The agent at {{ $labels.instance }} has {{ $value }} critical checks"
          description: List them with /v1/agent/checks on that machine, using the agent's access token.
          runbook_url: docs/operations/runbook.md#quorateagentcriticalchecks

      - alert: QuorateAgentUnlistedInstances
        expr: quorate_agent_unlisted_instances > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The agent at {{ $labels.instance }} cannot list {{ $value }} instances in the catalog"
          description: Read the agent's log.
          runbook_url: docs/operations/runbook.md#quorateagentunlistedinstances

      - alert: QuorateAgentProvisionalRegistrations
        expr: quorate_agent_provisional_registrations > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The agent at {{ $labels.instance }} has {{ $value }} registrations that are waiting for a server"
          description: Check that the agent reaches the servers.
          runbook_url: docs/operations/runbook.md#quorateagentprovisionalregistrations

      - alert: QuorateAgentDefinitionErrors
        expr: quorate_agent_definition_errors > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The agent at {{ $labels.instance }} has definitions in --config-dir that are not in effect"
          description: Read the agent's log.
          runbook_url: docs/operations/runbook.md#quorateagentdefinitionerrors

      - alert: QuorateAgentNodeNameConflict
        expr: quorate_agent_node_name_conflicts > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The agent at {{ $labels.instance }} shares its node name with another machine"
          description: Read the agent's log.
          runbook_url: docs/operations/runbook.md#quorateagentnodenameconflict
