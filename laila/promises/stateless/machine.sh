#!/usr/bin/env bash
# One machine of a stateless topology, in its state directory:
#
#   machine.sh server|standby KIND STATE PASSWORD_FILE PORT PROGRAM [OTHER_SERVER]
#   machine.sh node KIND STATE PASSWORD_FILE SERVER_ADDRESSES PYTHON
#
# A PostgreSQL server that finds the file `demoted` drops its data, and becomes the standby of the other one.
set -euo pipefail
role=$1 kind=$2 state=$3 password_file=$4 place=$5 program=$6 other=${7-}
umask 077
cd "$state"

case $role-$kind in
  server-postgres | standby-postgres)
    # PostgreSQL refuses to run as root. In a user namespace, it can still use the run's private directory.
    as_user=()
    ((EUID)) || as_user=(unshare --map-user=65534 --map-group=65534 --ipc)
    # After a kill, its children end a moment later. They inherit this lock, so the next server waits for them.
    exec 9>lock
    flock 9
    if [[ ! -d data || -e demoted ]]; then
      rm -rf new data
      programs=$(dirname "$(realpath "$program")")
      if [[ $role == standby || -e demoted ]]; then
        until PGPASSWORD=$(<"$password_file") "$programs/pg_basebackup" -d "postgresql://laila@$other" -D new \
          --write-recovery-conf --checkpoint=fast --no-sync; do
          sleep 0.5
        done
      else
        "${as_user[@]}" "$programs/initdb" -D new -U laila -A scram-sha-256 --pwfile "$password_file" --no-sync \
          --wal-segsize 1
      fi
      sync -f new
      mv new data
      rm -f demoted
    fi
    rm -f data/postmaster.pid
    exec "${as_user[@]}" "$program" -D data -p "$place" -c listen_addresses=127.0.0.1 -c unix_socket_directories= \
      -c shared_buffers=16MB -c dynamic_shared_memory_type=mmap \
      -c 'synchronous_standby_names=*' -c wal_keep_size=256MB -c wal_retrieve_retry_interval=200ms
    ;;
  server-redis)
    echo "requirepass $(<"$password_file")" >redis.conf
    exec "$program" ./redis.conf --port "$place" --bind 127.0.0.1 --save '' --appendonly yes --appendfsync always
    ;;
  server-s3)
    mkdir -p data/laila # the bucket
    export MINIO_ROOT_USER=laila MINIO_ROOT_PASSWORD_FILE=$password_file
    export MINIO_FS_OSYNC=on MINIO_BROWSER=off MINIO_UPDATE=off
    exec "$program" server data --address "127.0.0.1:$place" --certs-dir certs
    ;;
  node-postgres)
    echo "postgresql://laila:$(<"$password_file")@$place/postgres?timeout=3" >url
    echo "$(<url)&locks=advisory" >locks-url
    ;;
  node-redis) echo "redis://:$(<"$password_file")@$place?timeout=3" | tee url >locks-url ;;
  node-s3) echo "s3://laila:$(<"$password_file")@laila?endpoint=http://$place&timeout=3" >url ;;
esac
exec "$program" -m laila.cli.main node
