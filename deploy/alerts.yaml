# Prometheus alert rules for Quorate. They expect the job name "quorate", as in docs/operations.md.
groups:
  - name: quorate
    rules:
      - alert: QuorateNodeDown
        expr: up{job="quorate"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: Check that it runs. While a majority runs, cp goes on; ap goes on in any case.

      - alert: QuorateNoQuorum
        expr: quorate_cp_has_quorum == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot reach a majority: cp refuses calls there"
          description: Check the nodes that are down, and the network between the nodes.

      # A restart takes less time than this. A cluster of one is taken to be deliberate.
      - alert: QuorateNoFailureTolerance
        expr: quorate_cp_failure_tolerance == 0 and quorate_cp_voters > 1 and quorate_cp_is_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: cp loses its quorum if one more server fails
          description: Run "quorate cluster". Bring the unhealthy voters back, or remove and replace them. A cluster needs at least three.

      # A node is unsure for 10 s after a start, a pause or a cut. That alone alerts nobody.
      - alert: QuorateUnsure
        expr: quorate_ap_is_sure == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is unsure in ap: its answers may lack live services, and its http_sd answers 503"
          description: It reaches at most half of the servers, or keeps being paused. "quorate cluster", asked there, shows which it reaches.

      - alert: QuorateNoLeader
        expr: quorate_cp_has_quorum == 1 and quorate_cp_has_leader == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} knows no leader although a majority answers"
          description: Look for errors in the logs of all nodes.

      - alert: QuorateManyElections
        expr: increase(quorate_cp_leader_changes_total[15m]) > 4
        labels: {severity: warning}
        annotations:
          summary: The leader keeps changing
          description: Look for busy machines and lost packets. On a slow network raise --election-timeout-ms.

      - alert: QuorateSlowDisk
        expr: histogram_quantile(0.5, rate(quorate_cp_log_sync_duration_seconds_bucket[1m])) > 0.1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} for a log write"
          description: If this node leads, each cp write waits for it. Let another node lead with "quorate cluster transfer", then check the disk.

      - alert: QuorateDiskHangs
        expr: quorate_disk_stalled_seconds > 10
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} has not answered for {{ $value | humanizeDuration }}"
          description: The node stores nothing of cp, and does not count for a majority. Check the disk, or replace the node.

      - alert: QuorateDiskNearlyFull
        expr: quorate_disk_free_bytes / quorate_disk_size_bytes < 0.15
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} has {{ $value | humanizePercentage }} left"
          description: A node whose disk is full stops storing cp. Make room, or move --data to a larger disk.

      - alert: QuorateRegistryNearlyFull
        expr: quorate_memory_used_bytes{share="table"} / quorate_memory_limit_bytes > 0.7
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.mode }} at {{ $labels.instance }} has used {{ $value | humanizePercentage }} of its memory"
          description: From 80 % on, new data may be rejected. See who uses it with `quorate usage`, or give every server more --memory.

      - alert: QuorateMemoryNearlyUsed
        expr: process_resident_memory_bytes / quorate_memory_budget_bytes > 0.9
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} takes {{ $value | humanizePercentage }} of its memory budget"
          description: It may be killed. Compare quorate_memory_used_bytes and quorate_http_connections, and give it more memory.

      - alert: QuorateNodeBehind
        expr: quorate_cp_behind_entries > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.peer }} lacks {{ $value }} log entries"
          description: Check its disk, its processor and its network. It cannot take over from the leader.

      - alert: QuorateSlowWrites
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(quorate_command_duration_seconds_bucket{mode="cp"}[5m]))) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "One in a hundred cp writes at {{ $labels.instance }} takes more than {{ $value | humanizeDuration }}"
          description: Compare quorate_cp_log_sync_duration_seconds of all nodes, then the load of their machines.

      - alert: QuorateOverload
        expr: sum by (job, instance) (increase(quorate_http_requests_total{code="overloaded"}[5m])) > 0 or increase(quorate_http_connections_refused_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses requests, since there are too many"
          description: Compare quorate_http_requests_in_flight, _connections, _streams and _body_bytes with their limits.

      - alert: QuoratePeerRefused
        expr: quorate_peer_refused == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} and node {{ $labels.peer }} refuse to speak to each other"
          description: '"quorate cluster" says why.'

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
          description: '"quorate conflicts" lists who lost.'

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
          summary: "The certificate in --{{ $labels.file }} of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}"
          description: Replace the file. The node reads it again by itself.

      - alert: QuorateReloadFailed
        expr: quorate_reload_failed == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot use the file of --{{ $labels.file }} as it is now"
          description: Its log says why. Until you repair the file, a token or certificate that you meant to replace may still count.
