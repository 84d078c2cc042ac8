# Three peers, each with its own volume. Only a secret is required:
#
#   [ -s compose/secret.txt ] || laila secret new > compose/secret.txt
#   chmod 700 compose && chmod 644 compose/secret.txt
#   docker compose -f compose/replicated.yaml up --wait
#   docker compose -f compose/replicated.yaml exec node1 laila peers
#   docker compose -f compose/replicated.yaml exec node1 laila memorize 42 --nickname answer --pool cluster
#   docker compose -f compose/replicated.yaml exec node1 laila replicas status
#   docker compose -f compose/replicated.yaml down --volumes
#
# Applications get a credential instead of the secret, as the service `app` does (docs/operate/compose.md, Connect).
#
# The secret file is mounted with its owner and mode unchanged, and the nodes read it as uid 10001. So it is the mode
# of its folder that keeps the other users of this machine out.
# Set LAILA_HOST_SECRETS_DIR to keep the secret and the credentials elsewhere, and LAILA_IMAGE to use another image.
# The network `peers` is internal: the nodes publish no port on the host, and can reach only the containers on it.
name: laila-replicated

x-node: &node
  image: ${LAILA_IMAGE:-laila-node:dev}
  build: # only if the image is missing; without a registry, run tools/image node or set LAILA_BASE_IMAGE
    context: ..
    dockerfile: images/node/Dockerfile
    args: {BASE_IMAGE: "${LAILA_BASE_IMAGE:-python:3.15-slim}"}
  restart: unless-stopped
  init: false # laila handles SIGTERM as PID 1 itself
  stop_grace_period: 30s
  networks: [peers]
  secrets: [laila_secret]
  read_only: true
  tmpfs: ["/tmp:size=64m,mode=1777"]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  healthcheck: # a node is healthy as a member that knows a leader; one with an empty volume, once it is rebuilt
    test: ["CMD", "laila", "health"]
    interval: 10s
    timeout: 10s # a slow node on a busy machine is not unhealthy
    retries: 3
    start_period: 20s # no start_interval: compose rejects it on podman 4 and before Docker 25
  deploy:
    resources:
      limits: {cpus: "1.0", memory: 512M, pids: 256}

x-environment: &environment
  LAILA_LISTEN: 0.0.0.0:7400
  LAILA_STATUS: 0.0.0.0:7480
  LAILA_STATE_DIR: /var/lib/laila
  LAILA_SECRET_FILE: /run/secrets/laila_secret
  # `cluster` is the same on all nodes; the other pools belong to one node.
  LAILA_POOLS: "scratch=memory,durable=sqlite:/var/lib/laila/durable.sqlite,files=filesystem:/var/lib/laila/files,\
    cluster=laila://node1:7400,node2:7400,node3:7400/store"
  LAILA_REPLICAS: store=/var/lib/laila/replica # laila://node1:7400/store and so on
  LAILA_STORE: laila://node1:7400,node2:7400,node3:7400/store # for `laila replicas` and `laila backup`
  LAILA_GRACE: "10"

services:
  node1:
    <<: *node
    hostname: node1
    volumes: ["node1:/var/lib/laila"]
    environment:
      <<: *environment
      LAILA_NAME: node1
      LAILA_ADVERTISE: node1:7400
      LAILA_PEERS: node2:7400,node3:7400
  node2:
    <<: *node
    hostname: node2
    volumes: ["node2:/var/lib/laila"]
    environment:
      <<: *environment
      LAILA_NAME: node2
      LAILA_ADVERTISE: node2:7400
      LAILA_PEERS: node1:7400,node3:7400
  node3:
    <<: *node
    hostname: node3
    volumes: ["node3:/var/lib/laila"]
    environment:
      <<: *environment
      LAILA_NAME: node3
      LAILA_ADVERTISE: node3:7400
      LAILA_PEERS: node1:7400,node2:7400
  app: # a pattern for your own services; `docker compose run app ARGUMENTS` runs `laila ARGUMENTS` in it
    image: ${LAILA_IMAGE:-laila-node:dev}
    profiles: [app] # omit this in a copy that `docker compose up` should start
    # The check in laila's image is for nodes, and Compose 2 fails `up --wait` if it is disabled. Omit it for your image.
    healthcheck: {test: ["CMD", "true"], interval: 5s}
    networks: [peers, default] # `default` is for published ports, your other services and the internet
    secrets: [{source: laila_app_credential, target: laila_secret}] # it may use only the application `app`
    security_opt: ["no-new-privileges:true"]
    environment:
      LAILA_STORE: laila://node1:7400,node2:7400,node3:7400/cluster/app # for laila.connect()
      LAILA_SECRET_FILE: /run/secrets/laila_secret
      LAILA_STATE_DIR: /tmp/state

networks:
  default: {} # podman-compose needs it declared
  peers:
    internal: true

volumes:
  node1:
  node2:
  node3:

secrets:
  laila_secret:
    file: ${LAILA_HOST_SECRETS_DIR:-.}/secret.txt
  # `laila secret rotate --compose` rewrites each NAME-credential.txt here. Add one for each further application.
  laila_app_credential: # from `laila credential create app --write app --offline`
    file: ${LAILA_HOST_SECRETS_DIR:-.}/app-credential.txt
  # These two are for all pools and applications, and only a rotation revokes them.
  laila_write_credential:
    file: ${LAILA_HOST_SECRETS_DIR:-.}/write-credential.txt
  laila_read_credential:
    file: ${LAILA_HOST_SECRETS_DIR:-.}/read-credential.txt
