scope: shop
consul:
  host: 127.0.0.1:8500          # the agent on this machine
bootstrap:
  dcs:
    ttl: 20                     # the shortest that Patroni allows; its defaults work too
    loop_wait: 2
    retry_timeout: 6
    max_timelines_history: 50   # the history of failovers has to fit into one value
    postgresql:
      use_pg_rewind: true
  initdb: [data-checksums]
postgresql:
  pg_hba:
    - host all all 127.0.0.1/32 scram-sha-256
    - host replication all 127.0.0.1/32 scram-sha-256
  parameters:
    unix_socket_directories: ""
    shared_buffers: 16MB
