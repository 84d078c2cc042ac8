# A scheduler and its standby: `laila lock` lets only one of them run. Add this file to replicated.yaml or
# stateless.yaml, after the steps at the top of that file:
#
#   laila credential create app --write app --offline --secret-file compose/secret.txt > compose/app-credential.txt
#   chmod 700 compose && chmod 644 compose/app-credential.txt
#   docker compose -f compose/replicated.yaml -f compose/scheduler.yaml up
#
# Kill the active copy, or disconnect it from the network: the standby takes over, and the two never run at once.
services:
  scheduler:
    image: ${LAILA_IMAGE:-laila-node:dev}
    entrypoint: [laila, lock, scheduler, --]
    command: # your scheduler goes here, such as [celery, -A, shop, beat]
      - sh
      - -c
      - while :; do echo "tick with token $$LAILA_LOCK_TOKEN"; sleep 1; done
    deploy: {replicas: 2}
    depends_on: [node1, node2, node3] # `laila lock` waits by itself until they answer
    restart: unless-stopped # a copy that has lost the lock exits with 76, and returns as the standby
    # The check in laila's image is for nodes, and Compose 2 fails `up --wait` if it is disabled.
    healthcheck: {test: ["CMD", "true"], interval: 5s}
    networks: [peers]
    secrets: [{source: "laila_${CREDENTIAL:-app}_credential", target: laila_secret}]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    environment:
      LAILA_STORE: ${STORAGE:-laila://node1:7400,node2:7400,node3:7400/cluster/app}
      LAILA_SECRET_FILE: /run/secrets/laila_secret
      LAILA_STATE_DIR: /tmp/state
