# One image for all services of the shop, so that the example also runs without a registry (`./tools/image shop`).
# Your own compose file can use any images.
ARG BASE_IMAGE=debian:trixie-slim
FROM ${BASE_IMAGE}
ARG PACKAGES="postgresql-17 valkey-server python3-pg8000 python3-redis"
RUN command -v valkey-server || { apt-get update && apt-get install -y --no-install-recommends ${PACKAGES}; }
RUN mkdir -m 777 /data
ENV PATH=/usr/lib/postgresql/17/bin:/usr/bin:/usr/sbin
RUN python3 -m compileall -q /usr/lib/python3/dist-packages
