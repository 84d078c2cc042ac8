# Workers that share out tasks (worker.py). Add this file to replicated.yaml, stateless.yaml or shared-volume.yaml,
# after the steps at the top of that file:
#
#   laila credential create app --write app --offline --secret-file compose/secret.txt > compose/app-credential.txt
#   chmod 700 compose && chmod 644 compose/app-credential.txt
#   docker compose -f compose/replicated.yaml -f compose/workers.yaml up --scale worker=8
#
# With shared-volume.yaml, set STORAGE=/mnt/shared/jobs and CREDENTIAL=write, because a directory has no applications.
# Any worker may be killed: the others finish its task.
services:
  worker:
    image: ${LAILA_IMAGE:-laila-node:dev}
    entrypoint: [python3, /app/worker.py]
    depends_on: [node1, node2, node3] # a worker waits by itself until one of them answers
    restart: on-failure:5
    # The check in laila's image is for nodes, and Compose 2 fails `up --wait` if it is disabled.
    healthcheck: {test: ["CMD", "true"], interval: 1s}
    networks: [peers]
    secrets: [{source: "laila_${CREDENTIAL:-app}_credential", target: laila_secret}]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    volumes:
      - ./worker.py:/app/worker.py:ro
      - shared:/mnt/shared # stays empty unless STORAGE is in it
    environment:
      LAILA_STORE: ${STORAGE:-laila://node1:7400,node2:7400,node3:7400/cluster/app}
      TASKS: ${TASKS:-100}
      EXPIRY: ${EXPIRY:-30}
      LAILA_SECRET_FILE: /run/secrets/laila_secret
      LAILA_STATE_DIR: /tmp/state # survives a restart, so that the worker keeps the key to which its name belongs

volumes:
  shared:
