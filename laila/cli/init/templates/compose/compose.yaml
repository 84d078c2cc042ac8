@HEADER@
@PROJECT_NAME@
include: [laila-cluster/compose.yaml] # laila's three nodes, their network `peers`, and the credentials

services:
  @SERVICE@:
    build: {context: ., dockerfile: tickets.Dockerfile, args: {LAILA_IMAGE: "${LAILA_IMAGE:-@IMAGE@}"}}
    deploy: {replicas: 2}
    init: true # passes on the signal of `docker compose stop`
    restart: unless-stopped
    depends_on: [node1, node2, node3]
    networks: [peers, default] # `peers` is internal, so ports are published through `default`
    ports: ["127.0.0.1::8000"] # a free port for each copy
    secrets: [{source: laila_tickets_credential, target: laila_secret}] # it may use only the application `tickets`
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    environment:
      LAILA_STORE: laila://laila:7400/cluster/tickets # any running node, the pool, and this application's name
      LAILA_SECRET_FILE: /run/secrets/laila_secret
      LAILA_STATE_DIR: /tmp/state
    healthcheck: # tests begin when it passes
      test: [CMD, python3, -Sc, "import socket; socket.create_connection(('127.0.0.1', 8000))"]
      interval: 10s
      start_period: 60s

networks:
  default: {} # podman-compose needs it declared
