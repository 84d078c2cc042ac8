#!/usr/bin/env bash
# ihatemoney 7.2.1 (PyPI) on MySQL 9.6.0 (conda-forge), with PyMySQL 1.2.4.
# Expected: PUT replaces a bill, so sending the same one twice at once, as a double click does, is the same as sending it once.
# Seen: if the edit adds a person, both requests succeed, and the table billowers, which has no key, gets that row twice. The bill and the
#   balances look right. But from then on, deleting the bill is answered with 500. In turn, the two requests do no harm.
# Why it matters: the damage is permanent, no reply shows it, and it appears in another operation, perhaps much later.
# Seen 2026-12-31. Needs micromamba. Installs into a temporary folder; the servers listen on loopback.
set -euo pipefail
dir=$(mktemp -d)
server=
trap '[[ -z $server ]] || { kill "$server"; wait; }; rm -rf "$dir"' EXIT
cd "$dir"
mysqld=(programs/bin/mysqld --no-defaults --user="$(id -un)" --datadir="$dir/data" --socket="$dir/socket" --mysqlx=OFF)
{
  micromamba create -qy -p "$dir/programs" --override-channels -c conda-forge mysql-server=9.6.0
  python3 -m venv env
  env/bin/pip install --no-compile ihatemoney==7.2.1 pymysql==1.2.4
  "${mysqld[@]}" --initialize-insecure
} >log 2>&1 || { cat log; exit 1; }
"${mysqld[@]}" --skip-networking 2>>log &
server=$!
create="import pymysql; pymysql.connect(unix_socket='socket', user='root').query('CREATE DATABASE app')"
for _ in {1..120}; do env/bin/python -c "$create" 2>>log && break; sleep 0.5; done
cat >settings.py <<EOF
SQLALCHEMY_DATABASE_URI = "mysql+pymysql://root@/app?unix_socket=$dir/socket"
SECRET_KEY = "example"
PASSWORD_HASH_METHOD = "pbkdf2:sha256:1"
EOF
IHATEMONEY_SETTINGS_FILE_PATH=$dir/settings.py env/bin/python - <<'PY'
import base64, json, logging, sys, threading
from concurrent.futures import ThreadPoolExecutor
from urllib.error import HTTPError
from urllib.request import Request, urlopen

logging.disable()
from ihatemoney.wsgi import application
from werkzeug.serving import make_server

TRIES = 30
server = make_server("127.0.0.1", 0, application, threaded=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
HEADERS = {"Content-Type": "application/json", "Authorization": "Basic " + base64.b64encode(b"trip:sesame").decode()}


def call(method, path, **body):
    data = json.dumps(body).encode() if body else None
    with urlopen(Request(f"http://127.0.0.1:{server.port}/api/projects{path}", data, HEADERS, method=method), timeout=30) as response:
        return json.load(response)


def cannot_be_deleted(each):
    lunch = {"date": "2026-05-01", "what": "Lunch", "amount": "30", "payer": ada}
    bill = f"/trip/bills/{call('POST', '/trip/bills', payed_for=[ada], **lunch)}"
    list(each(lambda _: call("PUT", bill, payed_for=[ada, bob], **lunch), range(2)))
    try:
        call("DELETE", bill)
    except HTTPError as error:
        return error.code == 500
    return False


call("POST", "", id="trip", name="Trip", password="sesame", contact_email="ada@example.com")
ada, bob = (call("POST", "/trip/members", name=name) for name in ("Ada", "Bob"))
in_turn, overlapped = (sum(cannot_be_deleted(each) for _ in range(TRIES)) for each in (map, ThreadPoolExecutor(2).map))
print(f"of {TRIES} bills, {in_turn} cannot be deleted after two edits in turn, and {overlapped} after two at once")
sys.exit(in_turn > 0 or overlapped == 0)
PY
