# Prometheus alert rules for Quorate. They expect the job name "quorate", as in docs/operations/monitoring.md.
groups:
  - name: quorate
    rules:
      - alert: QuorateNodeDown
        expr: up{job="quorate"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not responding"
          description: Check that the server is running. cp stays available while a majority is running, and ap while any server is.

      - alert: QuorateNoQuorum
        expr: quorate_cp_has_quorum == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot reach a majority, and is rejecting cp requests"
          description: Check for servers that are down, and check the network between the servers.

      # A restart takes less than 5m. A single-server cluster is assumed to be intentional.
      - alert: QuorateNoFailureTolerance
        expr: quorate_cp_failure_tolerance == 0 and quorate_cp_voters > 1 and quorate_cp_is_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: cp loses its quorum if one more server fails
          description: Run "quorate cluster". Bring the unhealthy voters back, or remove and replace them. A cluster needs at least three.

      # It is normal for a server to be unsure for 10 s after a start, a pause or a partition.
      - alert: QuorateUnsure
        expr: quorate_ap_is_sure == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is unsure in ap: its responses may omit live services, and http_sd returns 503"
          description: The server cannot reach a majority, or is being paused repeatedly. Run "quorate cluster" against it to see which peers it reaches.

      - alert: QuorateNoLeader
        expr: quorate_cp_has_quorum == 1 and quorate_cp_has_leader == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no leader although it can reach a majority"
          description: Look for errors in the logs of all servers.

      - alert: QuorateManyElections
        expr: increase(quorate_cp_leader_changes_total[15m]) > 4
        labels: {severity: warning}
        annotations:
          summary: The leader keeps changing
          description: Look for overloaded machines and packet loss. On a slow network, raise --election-timeout-ms.

      - alert: QuorateSlowDisk
        expr: histogram_quantile(0.5, rate(quorate_cp_log_sync_duration_seconds_bucket[1m])) > 0.1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} for a log write"
          description: If this server is the leader, every cp write waits for its disk. Move leadership with "quorate cluster transfer", then check the disk.

      - alert: QuorateDiskHangs
        expr: quorate_disk_stalled_seconds > 10
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} has been stalled for {{ $value | humanizeDuration }}"
          description: The server cannot store cp writes, so it does not count towards a majority. Check the disk, or replace the server.

      - alert: QuorateDiskNearlyFull
        expr: quorate_disk_free_bytes / quorate_disk_size_bytes < 0.15
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} has {{ $value | humanizePercentage }} left"
          description: A server with a full disk cannot store cp writes. Free up space, or move --data to a larger disk.

      - alert: QuorateRegistryNearlyFull
        expr: quorate_memory_used_bytes{share="table"} / ignoring (share, server, resource) group_right quorate_table_limit_bytes > 0.7
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.mode }} at {{ $labels.instance }} has used {{ $value | humanizePercentage }} of what the {{ $labels.resource }} of {{ $labels.server }} allows"
          description: At 80 % and above, new data may be rejected. See who uses the space with `quorate usage`, or give that server more --memory or disk space.

      - alert: QuorateMemoryNearlyUsed
        expr: process_resident_memory_bytes / quorate_memory_budget_bytes > 0.9
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is using {{ $value | humanizePercentage }} of its memory budget"
          description: The server may run out of memory and be killed. Check quorate_memory_used_bytes and quorate_http_connections, and give it more memory.

      - alert: QuorateNodeBehind
        expr: quorate_cp_behind_entries > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.peer }} is {{ $value }} log entries behind the leader"
          description: Check the server's disk, CPU and network. It cannot become the leader until it catches up.

      - alert: QuorateReplicationStalled
        expr: quorate_cp_replication_stalled_seconds > 15
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.peer }} responds, but has received no log entries from {{ $labels.instance }} for {{ $value | humanizeDuration }}"
          description: The server does not count towards a majority. Check that large packets pass between the servers (the MTU), and that they can open new connections to each other.

      - alert: QuorateSlowWrites
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(quorate_command_duration_seconds_bucket{mode="cp"}[5m]))) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The p99 latency of cp writes at {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: Compare quorate_cp_log_sync_duration_seconds of all servers, then the load of their machines.

      - alert: QuorateOverload
        expr: sum by (job, instance) (increase(quorate_http_requests_total{code="overloaded"}[5m])) > 0 or increase(quorate_http_connections_refused_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is overloaded and is rejecting requests"
          description: Compare quorate_http_requests_in_flight, _connections, _streams and _body_bytes with their limits.

      - alert: QuoratePeerRefused
        expr: quorate_peer_refused == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} and server {{ $labels.peer }} are rejecting each other's connections"
          description: '"quorate cluster" shows the reason.'

      # If one job scrapes several clusters on purpose, add the label that tells them apart to both "by" lists.
      - alert: QuorateMultipleClusters
        expr: count by (job) (count by (job, cluster_id) (quorate_cluster_info)) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The servers of job {{ $labels.job }} belong to {{ $value }} different clusters"
          description: Each cluster can grant the same name or lock. Run "quorate cluster" with all servers as --endpoints, and follow its advice.

      - alert: QuorateConflicts
        expr: delta(quorate_ap_conflicts[10m]) > 0
        labels: {severity: info}
        annotations:
          summary: Names had two owners in ap, as happens after a partition
          description: '"quorate conflicts" lists the owners that lost a name.'

      - alert: QuorateLogLinesDropped
        expr: increase(quorate_log_lines_dropped_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has dropped log lines, so its audit log may be incomplete"
          description: The program or disk that receives the log is too slow, or has failed. The dropped lines cannot be recovered.

      - alert: QuorateCertificateEnds
        expr: quorate_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate in --{{ $labels.file }} of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: Replace the file. The server reloads it automatically.

      - alert: QuorateReloadFailed
        expr: quorate_reload_failed == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} failed to reload the file in --{{ $labels.file }}"
          description: The server's log shows the reason. Until you fix the file, an access token or certificate that you meant to replace may still be in effect.
