#!/usr/bin/env bash
# MySQL 9.6.0 (conda-forge), and the ssl module of Python 3.11 with OpenSSL 3.0 (Debian 12).
# Expected: the certificate and the key that `mysqld --initialize` generates are plain PEM, and can be joined into one file, as proxies such as
#   HAProxy want them.
# Seen: each file ends with a NUL byte after its last line. Both load by themselves, but in the joined file the NUL stands before the key's BEGIN
#   line, and OpenSSL finds no key: "PEM lib".
# Why it matters: the byte is invisible in a terminal, and the error names neither it nor the line.
# Seen 2026-12-31. Needs micromamba. All runs from a temporary folder; nothing is installed.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
micromamba create -qy -p "$dir/env" --override-channels -c conda-forge mysql-server=9.6.0 >/dev/null
env/bin/mysqld --no-defaults --user="$(id -un)" --datadir="$dir/data" --initialize-insecure 2>log
python3 - <<'PY'
import pathlib, ssl, sys


def loads(*files):
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(*files)
    except ssl.SSLError as error:
        return str(error)
    return "ok"


files = [pathlib.Path(f"data/server-{part}.pem") for part in ("cert", "key")]
joined = b"".join(file.read_bytes() for file in files)
pathlib.Path("joined.pem").write_bytes(joined)
pathlib.Path("cleaned.pem").write_bytes(joined.replace(b"\0", b""))
endings = [file.read_bytes()[-3:] for file in files]
results = loads(*files), loads("joined.pem"), loads("cleaned.pem")
print("the files end with", endings)
print("apart: %s; joined: %s; joined without the NULs: %s" % results)
sys.exit(endings != [b"-\n\0"] * 2 or [result == "ok" for result in results] != [True, False, True])
PY
