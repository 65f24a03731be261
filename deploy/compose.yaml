# Five servers in containers, each with its own volume. cp tolerates the loss of two of them.
#
#   deploy/release                                                 builds the image
#   export COMPOSE_FILE=deploy/compose.yaml COMPOSE_PROJECT_NAME=quorate
#   docker-compose up --detach                                     or `docker compose`
#   first=$(docker-compose ps --quiet node-1)
#   docker exec "$first" /quorate cluster
#   docker network disconnect quorate_peers "$first"               isolates server 1
#   docker network connect --alias node-1 quorate_peers "$first"   reconnects it
#
# The servers are reachable only from the network `peers`, and from this machine through the ports
# below. If that network is not trusted, mount the secrets from a volume, and set QUORATE_TLS_CERT,
# QUORATE_INITIAL_CREDENTIALS, QUORATE_PEER_CERT and so on. See docs/operations/security.md.
version: "3.8"

x-node: &node
  image: ${QUORATE_IMAGE:-quorate:0.8.0}
  restart: unless-stopped
  # Docker restarts a container regardless of its exit code. To avoid a restart loop, a removed
  # server logs the reason and then stays idle and unhealthy.
  command: [serve, --idle-when-removed, --allow-anonymous]
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 20s
  networks: [peers]

x-cluster: &cluster
  QUORATE_SEEDS: node-1:7501,node-2:7501,node-3:7501,node-4:7501,node-5:7501
  # After the first start, set this variable to the id that `quorate cluster` shows, so that the
  # servers never bootstrap a new cluster after losing their volumes.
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
