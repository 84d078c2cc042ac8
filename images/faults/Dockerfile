# The sidecar for a fault agent (laila/lab/remote/fault_agent), used when the lab cannot enter a container's
# namespaces: on Docker Desktop, on a remote engine, or without root. It shares a node's network, has NET_ADMIN, and
# contains the programs that the agent needs. The agent itself is copied in when the container is created, so it is
# always current.
#
# The lab builds it on first use, and so does `laila lab image faults`. The build context is written by
# laila/lab/drivers/docker/fault_image.py.
ARG BASE_IMAGE=python:3.15-slim
FROM ${BASE_IMAGE}
# Only root gets the capabilities of a container, and the base may name another user.
# hadolint ignore=DL3002
USER 0
COPY . /opt/laila-faults
RUN sh /opt/laila-faults/install-iptables.sh
HEALTHCHECK NONE
ENTRYPOINT []
CMD ["sleep", "infinity"]

ARG BASE_IMAGE
LABEL org.opencontainers.image.base.name="${BASE_IMAGE}" \
      org.opencontainers.image.title="laila fault agent" \
      org.opencontainers.image.description="For the lab: shares a node's network and injects faults into it" \
      org.opencontainers.image.documentation="docs/test/faults.md" \
      org.opencontainers.image.licenses="MIT"
