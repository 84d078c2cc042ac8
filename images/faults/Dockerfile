# The sidecar for a fault agent (laila/lab/remote/fault_agent.py), used when the lab cannot enter a container's
# namespaces: on Docker Desktop, on a remote engine, or without root. It shares a node's network, has NET_ADMIN, and
# contains the programs that the agent needs. The agent itself is copied in when the container is created, so it is
# always current.
#
#   docker build -t laila-faults:dev images/faults        (tools/image faults also selects the base image)
#
# apt is not run if BASE_IMAGE already has the packages, like the base that tools/image builds without a registry.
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
      org.opencontainers.image.description="For the lab: shares a node's network and injects faults into it" \
      org.opencontainers.image.documentation="docs/lab/faults.md" \
      org.opencontainers.image.licenses="MIT"
