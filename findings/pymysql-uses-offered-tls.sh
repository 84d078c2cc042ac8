#!/usr/bin/env bash
# PyMySQL 1.1.2 and 1.2.4 (PyPI) against MySQL 9.6.0 (conda-forge), with no option about TLS on either side.
# Expected: PyMySQL uses TLS only if it is given one of its `ssl` arguments.
# Seen: 1.1.2 connects in plain text. 1.2.4 uses the TLS that MySQL offers by default, unless it gets ssl_disabled=True, or the server is
#   started with --tls-version=.
# Why it matters: after an upgrade of the client, a proxy or a packet capture that has read the statements sees only ciphertext, although no
#   setting has changed.
# Seen 2026-12-31. Needs micromamba. All runs from a temporary folder; nothing is installed.
set -euo pipefail
dir=$(mktemp -d)
server=
trap '[[ -z $server ]] || { kill "$server"; wait; }; rm -rf "$dir"' EXIT
cd "$dir"
micromamba create -qy -p "$dir/env" --override-channels -c conda-forge mysql-server=9.6.0 >/dev/null
python3 -m venv venv
for version in 1.1.2 1.2.4; do venv/bin/pip install -q --target "$version" "pymysql==$version"; done
port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
mysqld=(env/bin/mysqld --no-defaults --user="$(id -un)" --datadir="$dir/data" --socket="$dir/socket" --mysqlx=OFF)
"${mysqld[@]}" --initialize-insecure 2>log

cipher() { # VERSION [ARGUMENT]
  PYTHONPATH=$1 venv/bin/python -c "
import pymysql
cursor = pymysql.connect(host='127.0.0.1', port=$port, user='root', ${2:-}).cursor()
cursor.execute('SHOW SESSION STATUS LIKE \"Ssl_version\"')
print(cursor.fetchone()[1] or 'plain')"
}
start() {
  "${mysqld[@]}" --bind-address=127.0.0.1 --port="$port" "$@" 2>>log &
  server=$!
  for _ in {1..120}; do cipher 1.1.2 >/dev/null 2>&1 && return; sleep 0.5; done
}

start
seen="$(cipher 1.1.2) $(cipher 1.2.4) $(cipher 1.2.4 ssl_disabled=True)"
kill "$server"
wait
start --tls-version=
seen+=" $(cipher 1.2.4)"
echo "1.1.2; 1.2.4; 1.2.4 with ssl_disabled; 1.2.4 against --tls-version=: $seen"
[[ $seen == "plain TLSv1.3 plain plain" ]]
