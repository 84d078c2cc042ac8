# Three nodes without volumes, which serve the pool `cluster` from your PostgreSQL or S3 server:
#
#   [ -s compose/secret.txt ] || laila secret new > compose/secret.txt
#   chmod 700 compose && chmod 644 compose/secret.txt
#   $EDITOR compose/server.txt && chmod 644 compose/server.txt     # postgresql://USER:PASSWORD@HOST/DATABASE
#   docker compose -f compose/stateless.yaml up --wait
#   docker compose -f compose/stateless.yaml exec node1 laila memorize 42 --nickname answer --pool cluster
#
# Applications get a credential instead of the secret, as the service `app` does (docs/operate/compose.md, Connect).
#
# For S3, write s3://KEY:SECRET@BUCKET?endpoint=https://HOST into that file, and set LAILA_SERVER_KIND=s3.
# Set LAILA_SERVER_FILE to use another file. The comment at the top of replicated.yaml describes the files' modes, the
# secret and the image. No port is published on the host, but the nodes can open connections to reach the server.
name: laila-stateless

x-node: &node
  image: ${LAILA_IMAGE:-laila-node:dev}
  build: # only if the image is missing
    context: ..
    dockerfile: images/node/Dockerfile
    args: {BASE_IMAGE: "${LAILA_BASE_IMAGE:-python:3.15-slim}"}
  restart: unless-stopped
  init: false # laila handles SIGTERM as PID 1 itself
  stop_grace_period: 30s
  networks: [peers]
  secrets: [laila_secret, laila_server]
  read_only: true
  tmpfs: ["/tmp:size=64m,mode=1777"]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  healthcheck: # a node is healthy while it can use the server
    test: ["CMD", "laila", "health"]
    interval: 10s
    timeout: 10s
    retries: 3
    start_period: 20s
  deploy:
    resources:
      limits: {cpus: "1.0", memory: 1280M, pids: 256} # a value of a pool in a server may have a tenth of the memory

x-environment: &environment
  LAILA_STATE_DIR: /tmp/state
  LAILA_POOLS: scratch=memory,cluster=${LAILA_SERVER_KIND:-postgres}:/run/secrets/laila_server
  LAILA_STORE: ${LAILA_SERVER_KIND:-postgres}:/run/secrets/laila_server # for `laila backup`
  LAILA_GRACE: "10"

services:
  node1:
    <<: *node
    hostname: node1
    environment:
      <<: *environment
      LAILA_NAME: node1
      LAILA_ADVERTISE: node1:7400
      LAILA_PEERS: node2:7400,node3:7400
  node2:
    <<: *node
    hostname: node2
    environment:
      <<: *environment
      LAILA_NAME: node2
      LAILA_ADVERTISE: node2:7400
      LAILA_PEERS: node1:7400,node3:7400
  node3:
    <<: *node
    hostname: node3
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

secrets:
  laila_secret:
    file: ${LAILA_HOST_SECRETS_DIR:-.}/secret.txt
  laila_server:
    file: ${LAILA_SERVER_FILE:-./server.txt}
  # `laila secret rotate --compose` rewrites each NAME-credential.txt here. Add one for each further application.
  laila_app_credential: # from `laila credential create app --write app --offline`
    file: ${LAILA_HOST_SECRETS_DIR:-.}/app-credential.txt
  # These two are for all pools and applications, and only a rotation revokes them.
  laila_write_credential:
    file: ${LAILA_HOST_SECRETS_DIR:-.}/write-credential.txt
  laila_read_credential:
    file: ${LAILA_HOST_SECRETS_DIR:-.}/read-credential.txt
