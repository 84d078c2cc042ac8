# check=skip=SecretsUsedInArgOrEnv
# (LAILA_SECRET_FILE is the path to a secret, not the secret itself.)
#
# The node for lab runs on network volumes: laila, plus GlusterFS, sshfs and s3fs.
#
# This image is for testing, not for production: root mounts the volume, and then the node starts as uid 10001, as in
# the node image. laila is copied from that image in the last layers, so a rebuild after editing laila takes seconds.
# NODE_IMAGE must be built on the same base, because laila's environment refers to its Python.
#
# The lab builds it on first use, and so does `laila lab image volumes`.
#
# apt is not run if BASE_IMAGE already has the packages, like the base that tools/image builds without a registry.
ARG BASE_IMAGE=python:3.15-slim
ARG NODE_IMAGE=laila-node:dev

FROM ${NODE_IMAGE} AS node

FROM ${BASE_IMAGE}
COPY packages /usr/local/share/laila-volumes/packages
RUN if ! command -v glusterd >/dev/null; then \
      command -v apt-get || \
        { echo "the base image has no apt; set LAILA_BASE_IMAGE to an image such as python:3.15-slim" >&2; exit 1; }; \
      sed '/^#/d; s/ .*//' /usr/local/share/laila-volumes/packages >/tmp/packages && \
      apt-get update && \
      DEBIAN_FRONTEND=noninteractive xargs --arg-file=/tmp/packages apt-get install -y --no-install-recommends && \
      rm -rf /var/lib/apt/lists/* /tmp/packages; \
    fi
# The root is read-only, so the file system daemons write to /run, /var/log and the node's own volume at /srv/volume.
# GlusterFS's geo-replication is not used here, and would start Python for every command.
# sshd only accepts users that have a login shell, even though no shell is ever started.
RUN rm -rf /var/run /var/lock /var/lib/glusterd /usr/lib/*/glusterfs/gsyncd* /usr/lib/*/glusterfs/python && \
    ln -s /run /var/run && ln -s /run/lock /var/lock && ln -s /srv/volume/glusterd /var/lib/glusterd && \
    grep -q '^sshd:' /etc/passwd || echo 'sshd:x:110:65534::/run/sshd:/usr/sbin/nologin' >>/etc/passwd && \
    echo 'laila:x:10001:0:laila node:/var/lib/laila:/bin/sh' >>/etc/passwd && \
    install -d -o 10001 -g 0 -m 0770 /var/lib/laila /mnt/shared && install -d /srv/volume
# Compile the standard library, as in images/node; otherwise every health check compiles what it imports.
RUN if python3 -B -c "import importlib.util, os, sys; sys.exit(os.path.exists(importlib.util.cache_from_source(os.__file__)))"; then \
      PYTHONHASHSEED=0 python3 -B -m compileall -q --invalidation-mode unchecked-hash \
        -x '/(test|idlelib|tkinter|turtledemo|ensurepip|pydoc_data|site-packages)/' "$(python3 -B -c 'import os; print(os.path.dirname(os.__file__))')"; \
    fi
COPY --from=node /opt/laila /opt/laila
COPY laila-volume-node /usr/local/bin/
COPY glusterfs.sh sshfs.sh s3fs.sh waiting.sh /usr/local/lib/laila-volumes/

ENV PATH=/opt/laila/bin:$PATH \
    HOME=/tmp \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1 \
    LAILA_LISTEN=0.0.0.0:7400 \
    LAILA_STATUS=0.0.0.0:7480 \
    LAILA_STATE_DIR=/var/lib/laila \
    LAILA_SECRET_FILE=/run/secrets/laila_secret
WORKDIR /var/lib/laila
EXPOSE 7400 7480
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=10s --timeout=10s --start-period=90s --retries=3 CMD ["laila", "health"]
ENTRYPOINT ["tini", "--", "laila-volume-node"]
CMD ["laila", "node"]

ARG BASE_IMAGE
LABEL org.opencontainers.image.base.name="${BASE_IMAGE}" \
      org.opencontainers.image.title="laila node with network volumes" \
      org.opencontainers.image.description="For the lab: nodes that serve GlusterFS, sshfs or s3fs to each other" \
      org.opencontainers.image.documentation="docs/operate/volumes.md" \
      org.opencontainers.image.licenses="MIT"
