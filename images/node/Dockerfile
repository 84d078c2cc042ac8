# check=skip=SecretsUsedInArgOrEnv
# (LAILA_SECRET_FILE is the path to a secret, not the secret itself.)
#
# The node: `laila node` as PID 1, one volume at /var/lib/laila, a secret file, two ports.
#
# The stages are ordered for caching: requirements, then third-party packages, then laila itself. Editing laila thus
# rebuilds one layer of a few hundred kilobytes, in seconds. The final stage has neither pip nor a compiler. There is
# deliberately no `syntax` directive, because that frontend would have to be pulled from a registry.
#
# Build it with `docker build -f images/node/Dockerfile .` in a checkout.
# The lab builds it on first use, and so does `laila lab image node`. The build context is the project: either its
# sources, or what laila/promises/images.py writes from the installed package.
#
# Builds are reproducible, except for the layer that removes pip (images/README.md): bytecode has no timestamps,
# and SETTLE sets the mtime of every added file to 1980-01-01, the earliest date that zip supports.
#
# On a network with a private certificate authority or package index, pass the optional build secrets `ca` and
# `pip_conf`. Neither ends up in a layer.
ARG BASE_IMAGE=python:3.15-slim
ARG SETTLE="import os, sys; [os.utime(os.path.join(d, n), (315532800,) * 2, follow_symlinks=False) \
for top in sys.argv[1:] for d, ds, fs in os.walk(top) for n in ['', *ds, *fs]]"

FROM ${BASE_IMAGE} AS checked
RUN python3 -B -c "import ensurepip, sys; sys.exit(sys.version_info < (3, 15))" || \
    { echo "unusable base image; set LAILA_BASE_IMAGE to an image with Python 3.15 or newer and venv" >&2; exit 1; }

# laila's requirements, as two plain lists: the layers below change only when these lists do.
FROM checked AS wanted
COPY pyproject.toml /
RUN python3 -c "import tomllib; t = tomllib.load(open('/pyproject.toml', 'rb')); p = t['project']; \
    extras = [one for name in ('numpy', 's3', 'postgres') for one in p['optional-dependencies'][name]]; \
    open('/requirements.txt', 'w').write('\n'.join(p['dependencies'] + extras)); \
    open('/build.txt', 'w').write('\n'.join(t['build-system']['requires']))"

FROM checked AS packages
ARG SETTLE
RUN python3 -m venv /pip && python3 -m venv --without-pip /opt/laila
COPY --from=wanted /requirements.txt /build.txt /
RUN --mount=type=secret,id=pip_conf,target=/etc/pip.conf --mount=type=secret,id=ca,target=/run/ca.crt \
    if ! { /pip/bin/pip install --disable-pip-version-check --no-cache-dir --no-compile -r /build.txt && \
           /pip/bin/pip wheel --disable-pip-version-check --no-cache-dir -w /wheels -r /requirements.txt; }; then \
      echo "pip cannot download laila's requirements; set PIP_INDEX_URL to an index that containers can reach" >&2; exit 1; \
    fi
# numpy is included for lab clients that check arrays next to the node; its tests, headers and type stubs are removed.
# psycopg and botocore are included for stateless nodes, and botocore also for backups; of its 400 services, only S3 and
# those that issue credentials are kept. Of apsw, the tests and SQLite's optional programs are removed.
# Compile bytecode now: a read-only root cannot cache it, so every start and health check would compile it again.
RUN /pip/bin/pip --python /opt/laila/bin/python install --no-index --no-compile --find-links /wheels -r /requirements.txt && \
    for numpy in /opt/laila/lib/python3*/site-packages/numpy; do \
      rm -rf "$numpy"/tests "$numpy"/*/tests "$numpy"/*/*/tests "$numpy"/f2py "$numpy"/_core/include "$numpy"/_core/lib \
             "$numpy"/random/lib "$numpy"/*.pyi "$numpy"/*/*.pyi "$numpy"/*/*/*.pyi; \
    done && \
    for service in /opt/laila/lib/python3*/site-packages/boto*/data/*/; do \
      case "$service" in */s3/ | */sts/ | */sso/ | */sso-oidc/ | */signin/) ;; *) rm -rf "$service" ;; esac; \
    done && \
    for apsw in /opt/laila/lib/python3*/site-packages/apsw; do \
      rm -rf "$apsw"/tests "$apsw"/sqlite_extra_binaries "$apsw"/*.pyi; \
    done && \
    rm -f /opt/laila/bin/jp.py /opt/laila/bin/f2py /opt/laila/bin/numpy-config && \
    /opt/laila/bin/python -m compileall -q -j 0 --invalidation-mode unchecked-hash /opt/laila/lib && \
    /opt/laila/bin/python -c "import apsw, blake3, botocore, cryptography.x509, msgpack, msgspec, numpy, prometheus_client, psycopg" && \
    python3 -c "$SETTLE" /opt/laila

FROM packages AS laila
ARG SETTLE
# The commit, or `release`, for a context that is a checkout: .git is not part of it (laila/version.py).
ARG LAILA_BUILD
COPY pyproject.toml README.md* LICENSE* /src/
COPY laila /src/laila
# A node builds no images and writes no projects, but pyproject.toml expects these folders.
RUN mkdir /src/images /src/compose /src/k8s && \
    /pip/bin/pip wheel --disable-pip-version-check --no-deps --no-build-isolation -w /own /src && \
    /pip/bin/pip --python /opt/laila/bin/python install --no-index --no-deps --no-compile --root /out --find-links /own laila-kit && \
    /opt/laila/bin/python -m compileall -q --invalidation-mode unchecked-hash -s /out /out/opt/laila/lib && \
    python3 -c "$SETTLE" /out/opt/laila

FROM ${BASE_IMAGE}
# Remove the base image's pip in a separate layer, because whiteout files get the time of the build.
RUN rm -rf /usr/local/lib/python3*/site-packages/pip* /usr/local/lib/python3*/ensurepip /usr/local/bin/pip* \
           /usr/lib/python3*/ensurepip /usr/share/python-wheels
# The official Python images ship no bytecode, and a read-only root cannot cache it. Every start and health check would
# spend 0.2 s of CPU time compiling the standard library modules that it imports.
RUN if python3 -B -c "import importlib.util, os, sys; sys.exit(os.path.exists(importlib.util.cache_from_source(os.__file__)))"; then \
      PYTHONHASHSEED=0 python3 -B -m compileall -q --invalidation-mode unchecked-hash \
        -x '/(test|idlelib|tkinter|turtledemo|ensurepip|pydoc_data|site-packages)/' "$(python3 -B -c 'import os; print(os.path.dirname(os.__file__))')"; \
    fi
# State and shared directories belong to group 0, which is the group of our uid and of an arbitrary one (docker run
# --user 4242, OpenShift), so all can write; a fresh named volume inherits owner and mode.
RUN echo 'laila:x:10001:0:laila node:/var/lib/laila:/usr/sbin/nologin' >>/etc/passwd && \
    install -d -o 10001 -g 0 -m 0770 /var/lib/laila /mnt/shared && install -d /opt/laila && \
    touch -d 1980-01-01T00:00:00Z /etc /etc/passwd /var/lib /var/lib/laila /mnt /mnt/shared /opt /opt/laila
COPY --from=packages /opt/laila /opt/laila
COPY --from=laila /out/opt/laila /opt/laila

ENV PATH=/opt/laila/bin:$PATH \
    HOME=/tmp \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1 \
    LAILA_LISTEN=0.0.0.0:7400 \
    LAILA_STATUS=0.0.0.0:7480 \
    LAILA_STATE_DIR=/var/lib/laila \
    LAILA_SECRET_FILE=/run/secrets/laila_secret
WORKDIR /var/lib/laila
USER 10001:0
# 7400 peers (mutual TLS), 7480 status (plain HTTP: keep it on an internal network).
EXPOSE 7400 7480
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=10s --timeout=10s --start-period=20s --retries=3 CMD ["laila", "health"]
# Neither the health check nor the node itself needs a shell.
ENTRYPOINT ["laila"]
CMD ["node"]

ARG BASE_IMAGE
# The version, revision, time and source labels are added at build time, by tools/lib/images.sh or the workflow.
LABEL org.opencontainers.image.base.name="${BASE_IMAGE}" \
      org.opencontainers.image.title="laila node" \
      org.opencontainers.image.description="A peer: its memory is served to other peers over mutual TLS" \
      org.opencontainers.image.documentation="docs/reference/settings.md" \
      org.opencontainers.image.licenses="MIT"
