# Five nodes in containers, each with a volume of its own: two may be lost and cp goes on.
#
#   deploy/release                                                          builds the image
#   docker-compose --file deploy/compose.yaml --project-name quorate up --detach
#   docker exec quorate_node-1_1 /quorate cluster
#   docker network disconnect quorate_peers quorate_node-1_1                cuts node 1 off
#   docker network connect --alias node-1 quorate_peers quorate_node-1_1    and mends it
#
# Nothing outside the network `peers` reaches the nodes but this machine, by the ports below. Where strangers share the network,
# give each node its locks: --tls-cert, --credentials, --peer-cert … as QUORATE_TLS_CERT and so on, from files in a volume.
version: "3.8"

x-node: &node
  image: ${QUORATE_IMAGE:-quorate:0.2.0}
  restart: unless-stopped
  # Docker restarts a node whatever its exit code. So a removed node says why it has ended, and stays, as unhealthy.
  command: [serve, --idle-when-removed]
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 20s
  networks: [peers]

x-cluster: &cluster
  QUORATE_SEEDS: node-1:7501,node-2:7501,node-3:7501,node-4:7501,node-5:7501
  # After the first start, set this variable to the id that `quorate cluster` shows: lost volumes then found no new cluster.
  QUORATE_CLUSTER_ID: ${QUORATE_CLUSTER_ID:-}
  QUORATE_REPLACE: "true"

services:
  node-1:
    <<: *node
    environment: { <<: *cluster, QUORATE_NAME: node-1, QUORATE_ADVERTISE_HTTP: "http://node-1:7401" }
    ports: ["127.0.0.1:${QUORATE_PORT_1:-7401}:7401"]
    volumes: ["data-1:/data"]
  node-2:
    <<: *node
    environment: { <<: *cluster, QUORATE_NAME: node-2, QUORATE_ADVERTISE_HTTP: "http://node-2:7401" }
    ports: ["127.0.0.1:${QUORATE_PORT_2:-7402}:7401"]
    volumes: ["data-2:/data"]
  node-3:
    <<: *node
    environment: { <<: *cluster, QUORATE_NAME: node-3, QUORATE_ADVERTISE_HTTP: "http://node-3:7401" }
    ports: ["127.0.0.1:${QUORATE_PORT_3:-7403}:7401"]
    volumes: ["data-3:/data"]
  node-4:
    <<: *node
    environment: { <<: *cluster, QUORATE_NAME: node-4, QUORATE_ADVERTISE_HTTP: "http://node-4:7401" }
    ports: ["127.0.0.1:${QUORATE_PORT_4:-7404}:7401"]
    volumes: ["data-4:/data"]
  node-5:
    <<: *node
    environment: { <<: *cluster, QUORATE_NAME: node-5, QUORATE_ADVERTISE_HTTP: "http://node-5:7401" }
    ports: ["127.0.0.1:${QUORATE_PORT_5:-7405}:7401"]
    volumes: ["data-5:/data"]

networks:
  peers: {}

volumes: { data-1: {}, data-2: {}, data-3: {}, data-4: {}, data-5: {} }
