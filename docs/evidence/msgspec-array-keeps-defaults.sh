#!/usr/bin/env bash
# msgspec 0.23.0, with MessagePack. Reported as https://github.com/msgspec/msgspec/issues/720.
# Expected: with `omit_defaults`, a new last field is not sent while it has its default, so an older peer still reads the message.
# Seen: that holds for a struct that is sent as a map. One with `array_like` accepts the option and sends the field anyway, and an older
#   peer with `forbid_unknown_fields` rejects it: "Expected `array` of at most length 1, got 2".
# Why it matters: such a change looks compatible, and passes every test with one version. It fails in the middle of a rolling upgrade.
# Seen 2027-01-03. Installs into a temporary folder.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
{
  python3 -m venv "$dir/env"
  "$dir/env/bin/pip" install --disable-pip-version-check msgspec==0.23.0
} >"$dir/log" 2>&1 || { cat "$dir/log"; exit 1; }
cd "$dir"
env/bin/python - <<'PY'
import sys

import msgspec


def read_by_older_peer(as_array):
    class Old(msgspec.Struct, array_like=as_array, forbid_unknown_fields=True):
        lease: str

    class New(msgspec.Struct, array_like=as_array, omit_defaults=True):
        lease: str
        urgent: bool = False

    message = msgspec.msgpack.encode(New("first"))
    try:
        outcome = repr(msgspec.msgpack.decode(message, type=Old))
    except msgspec.ValidationError as error:
        outcome = str(error)
    print(f"array_like={as_array}: sent {msgspec.msgpack.decode(message)}; the older peer gets: {outcome}")
    return outcome


print("msgspec", msgspec.__version__)
seen = [read_by_older_peer(False), read_by_older_peer(True)]
if seen != ["Old(lease='first')", "Expected `array` of at most length 1, got 2"]:
    sys.exit("the behaviour has changed")
PY
