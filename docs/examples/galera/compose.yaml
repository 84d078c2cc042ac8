# Three nodes of MariaDB with Galera, from Debian's packages. Build the image with:
#   mmdebstrap --variant=essential --include=mariadb-server,rsync,lsof,iproute2,procps bookworm | docker import - galera
x-node: &node
  image: ${GALERA_IMAGE:-galera}
  init: true
  command:
    - sh
    - -c
    - |
      mkdir -p /run/mysqld && chown mysql /run/mysqld
      test "$$HOSTNAME" = g1 && mkdir /founded && first=--wsrep-new-cluster
      exec mariadbd --user=mysql --bind-address=0.0.0.0 --skip-grant-tables --skip-name-resolve --binlog-format=row \
        --wsrep-on --wsrep-provider=/usr/lib/galera/libgalera_smm.so --wsrep-provider-options=gcache.size=16M \
        --wsrep-cluster-address=gcomm://g1,g2,g3 --wsrep-node-address="$$HOSTNAME" $$first
  healthcheck:
    test: [CMD-SHELL, "mariadb -Ne \"show status like 'wsrep_local_state_comment'\" | grep -q Synced"]
    interval: 2s
    timeout: 5s
    retries: 90

services:
  g1: {<<: *node, hostname: g1}
  g2: {<<: *node, hostname: g2, depends_on: {g1: {condition: service_healthy}}}
  g3: {<<: *node, hostname: g3, depends_on: {g2: {condition: service_healthy}}}
