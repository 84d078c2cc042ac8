# The nodes of replicated.yaml, with an additional volume that all three share at /mnt/shared.
# The comment at the top of replicated.yaml describes the secret, the image and the commands.
name: laila-shared-volume

x-environment: &environment
  LAILA_VOLUMES: /mnt/shared
  LAILA_POOLS: scratch=memory,durable=sqlite:/var/lib/laila/durable.sqlite,files=filesystem:/var/lib/laila/files
  LAILA_REPLICAS: ""
  LAILA_STORE: ""

services:
  node1:
    extends: {file: replicated.yaml, service: node1}
    volumes: ["shared:/mnt/shared"]
    environment: *environment
  node2:
    extends: {file: replicated.yaml, service: node2}
    volumes: ["shared:/mnt/shared"]
    environment: *environment
  node3:
    extends: {file: replicated.yaml, service: node3}
    volumes: ["shared:/mnt/shared"]
    environment: *environment
  app: # a pattern for your own services; `docker compose run app ARGUMENTS` runs `laila ARGUMENTS` in it
    image: ${LAILA_IMAGE:-laila-node:dev}
    profiles: [app] # omit this in a copy that `docker compose up` should start
    # The check in laila's image is for nodes, and Compose 2 fails `up --wait` if it is disabled. Omit it for your image.
    healthcheck: {test: ["CMD", "true"], interval: 5s}
    networks: [peers, default] # `default` is for published ports, your other services and the internet
    secrets: [{source: laila_write_credential, target: laila_secret}] # or laila_read_credential
    security_opt: ["no-new-privileges:true"]
    user: "10001:0" # any user, but the group of the nodes, so that each can change the other's files
    volumes: ["shared:/mnt/shared"]
    environment:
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
  shared:

secrets:
  laila_secret:
    file: ${LAILA_HOST_SECRETS_DIR:-.}/secret.txt
  # `laila secret rotate --compose` finds these two by their names.
  laila_write_credential:
    file: ${LAILA_HOST_SECRETS_DIR:-.}/write-credential.txt
  laila_read_credential:
    file: ${LAILA_HOST_SECRETS_DIR:-.}/read-credential.txt
