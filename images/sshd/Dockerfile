# A host for testing the ssh driver, with sshd, a Python environment for laila, and the tools that faults need.
#
# Its Python (/opt/laila/bin/python) has laila's dependencies, and imports laila itself from /opt/checkout. Copy the
# version under test there.
#
# It has no host key and accepts no logins until you provide /etc/ssh/lab/host_key, and /etc/ssh/lab/NAME.keys for each
# of its two users (root, and `lab`, who may use sudo). These files must be owned by root and writable only by root.
#
#   docker build -t laila-sshd:dev images/sshd        (tools/image sshd also selects the base image)
#
# apt is not run if BASE_IMAGE already has the packages, like the base that tools/image builds without a registry.
# NODE_IMAGE must be built on the same base, because the environment in /opt/laila refers to its Python.
ARG BASE_IMAGE=python:3.15-slim
ARG NODE_IMAGE=laila-node:dev

FROM ${NODE_IMAGE} AS node

FROM ${BASE_IMAGE}
COPY packages /usr/local/share/laila-sshd/packages
RUN if [ ! -x /usr/sbin/sshd ]; then \
      sed '/^#/d; s/ .*//' /usr/local/share/laila-sshd/packages >/tmp/packages && \
      apt-get update && \
      DEBIAN_FRONTEND=noninteractive xargs --arg-file=/tmp/packages apt-get install -y --no-install-recommends && \
      rm -rf /var/lib/apt/lists/* /tmp/packages /etc/ssh/ssh_host_*; \
    fi
# Maintainer scripts normally do this. sshd treats an account without a password as locked, unless the field is `*`.
RUN for name in iptables iptables-save iptables-restore; do \
      [ -e /usr/sbin/$name ] || ln -s xtables-nft-multi /usr/sbin/$name; \
    done && \
    grep -q '^sshd:' /etc/passwd || echo 'sshd:x:110:65534::/run/sshd:/usr/sbin/nologin' >>/etc/passwd && \
    sed -i 's|^root:[^:]*:\(.*\):[^:]*$|root:*:\1:/bin/bash|' /etc/passwd && \
    echo 'lab:*:10002:10002:lab:/home/lab:/bin/sh' >>/etc/passwd && echo 'lab:x:10002:' >>/etc/group && \
    install -d -o 10002 -g 10002 /home/lab && install -d /etc/sudoers.d /etc/pam.d /etc/ssh/lab /run/sshd && \
    for file in sudo other; do printf '%s sufficient pam_permit.so\n' auth account session >/etc/pam.d/$file; done && \
    printf '%s\n' 'Defaults env_reset, secure_path=/usr/sbin:/usr/bin:/sbin:/bin' 'root ALL=(ALL:ALL) ALL' 'lab ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers && \
    chmod 0440 /etc/sudoers && chmod 4755 /usr/bin/sudo
COPY sshd_config /etc/ssh/sshd_config
# Some tests fail to log in on purpose. OpenSSH 9.8 and later would then drop the connections of subsequent tests.
RUN if grep -qi persourcepenalties /usr/sbin/sshd; then echo 'PerSourcePenalties no' >>/etc/ssh/sshd_config; fi
COPY --from=node /opt/laila /opt/laila
RUN for place in /opt/laila/lib/python3*/site-packages; do \
      rm -rf "$place"/laila "$place"/laila_kit* && echo /opt/checkout >"$place"/checkout.pth; \
    done && install -d /opt/checkout

EXPOSE 22
ENTRYPOINT ["tini", "--"]
CMD ["/usr/sbin/sshd", "-D", "-e"]

ARG BASE_IMAGE
LABEL org.opencontainers.image.base.name="${BASE_IMAGE}" \
      org.opencontainers.image.title="a machine for the ssh driver" \
      org.opencontainers.image.description="For tests of the lab: sshd, laila, iptables" \
      org.opencontainers.image.documentation="docs/test/drivers.md" \
      org.opencontainers.image.licenses="MIT"
