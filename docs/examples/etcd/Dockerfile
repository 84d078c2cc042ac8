# Two images from Debian's packages, so that the example also runs without a registry (`./tools/image etcd` and
# `./tools/image etcd-membership`). Your own manifests can use any images.
ARG BASE_IMAGE=python:3.15-slim-trixie
FROM ${BASE_IMAGE} AS membership
COPY membership.py /
ENTRYPOINT ["python3", "-u", "/membership.py"]

FROM ${BASE_IMAGE} AS packages
ARG PACKAGES="etcd-server etcd-client"
RUN command -v etcd || { apt-get update && apt-get install -y --no-install-recommends ${PACKAGES}; }
RUN mkdir /image && for file in /usr/bin/etcd /usr/bin/etcdctl $(LD_TRACE_LOADED_OBJECTS=1 etcd); do \
      if [ -f "$file" ]; then cp --parents --dereference "$file" /image; fi; \
    done

# Like etcd's official image, this one has no shell.
FROM scratch AS etcd
COPY --from=packages /image /
ENTRYPOINT ["/usr/bin/etcd"]
