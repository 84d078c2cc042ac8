# PostgreSQL for tools/compare-compose, with the volume, the user and the stop signal of the official image.
# BASE_IMAGE has Debian's packages, from tools/lib/debian-image.
ARG BASE_IMAGE
FROM ${BASE_IMAGE}
ENV PATH=/usr/lib/postgresql/17/bin:$PATH PGDATA=/var/lib/postgresql/data PGUSER=laila
RUN echo 'postgres:x:999:999::/var/lib/postgresql:/bin/sh' >>/etc/passwd && \
    install -d -o 999 -g 999 -m 0700 /var/lib/postgresql /var/lib/postgresql/data /opt/template && \
    install -d -m 1777 /run/postgresql && rm -rf /var/run && ln -s /run /var/run
USER 999:999
# Copying a database costs a first start much less than creating one.
RUN initdb --username laila --auth-local trust --auth-host scram-sha-256 --pwfile /etc/passwd --wal-segsize 1 /opt/template && \
    echo 'CREATE DATABASE laila' | postgres --single -D /opt/template postgres && \
    echo 'host all all all scram-sha-256' >>/opt/template/pg_hba.conf && \
    echo "listen_addresses = '*'" >>/opt/template/postgresql.conf && \
    chmod -R a+rX /opt/template
COPY --chmod=755 entrypoint /entrypoint
VOLUME /var/lib/postgresql/data
STOPSIGNAL SIGINT
ENTRYPOINT ["/entrypoint"]
CMD ["postgres"]
