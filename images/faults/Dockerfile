# The side container of a fault agent (laila/lab/remote/fault_agent.py), for engines whose containers this machine cannot enter:
# Docker Desktop, an engine elsewhere, a person who is not root. It shares the network of a node, has NET_ADMIN, and
# holds the programs that the agent needs; the agent itself is put in when it is made, so that it is always today's.
#
#   docker build -t laila-faults:dev images/faults        (tools/image faults does it with the right base)
#
# Where BASE_IMAGE has the packages already, as the one has that tools/image faults makes without a registry, apt is not
# asked.
ARG BASE_IMAGE=python:3.13-slim
FROM ${BASE_IMAGE}
COPY packages /usr/local/share/laila-faults/packages
RUN if ! command -v iptables-nft >/dev/null; then \
      sed '/^#/d; s/ .*//' /usr/local/share/laila-faults/packages >/tmp/packages && \
      apt-get update && \
      DEBIAN_FRONTEND=noninteractive xargs --arg-file=/tmp/packages apt-get install -y --no-install-recommends && \
      rm -rf /var/lib/apt/lists/* /tmp/packages; \
    fi
ENTRYPOINT []
CMD ["sleep", "infinity"]

ARG BASE_IMAGE
LABEL org.opencontainers.image.base.name="${BASE_IMAGE}" \
      org.opencontainers.image.title="laila fault agent" \
      org.opencontainers.image.description="For the lab: shares a node's network and breaks it" \
      org.opencontainers.image.documentation="docs/lab/faults.md" \
      org.opencontainers.image.licenses="MIT"
