# The image of the applications that need more than the shop's (`./tools/image applications`).
ARG BASE_IMAGE=debian:trixie-slim
FROM ${BASE_IMAGE}
ARG PACKAGES="nginx python3-grpcio"
RUN command -v nginx || { apt-get update && apt-get install -y --no-install-recommends ${PACKAGES}; }
RUN python3 -m compileall -q /usr/lib/python3/dist-packages/grpc
