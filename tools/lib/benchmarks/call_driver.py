"""Times rows of the group `calls`: `python -m benchmarks.call_driver NAME WORK SECONDS SIZES PLACE ADDRESS`.

Without the address of a server, it starts three nodes or three members of etcd.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
from collections.abc import Iterator

from .call_contender import Calls
from .call_works import WORKS, milliseconds
from .driver import last_work, say
from .processes import begin_child
from .replica_cluster import Cluster
from .replica_contender import Place, Sizes


@contextlib.contextmanager
def three_servers(name: str, place: Place) -> Iterator[None]:
    with contextlib.closing(Cluster(name, place, 0.0, 0, Sizes())) as cluster:
        cluster.start()
        cluster.client.put("ready", b"")
        yield


def laila_client(place: Place, address: str) -> Calls:
    from .laila_calls import LailaCalls

    secret = place.folder / "secret"
    secret.touch(mode=0o600)
    secret.write_text(place.secret)
    separator = "&" if "?" in address else "?"
    on_nodes = f"laila://127.0.0.1:{place.port(0)}/cluster/bench"
    os.environ["LAILA_STORE"] = f"{address}{separator}application=bench" if address else on_nodes
    os.environ["LAILA_SECRET_FILE"] = str(secret)
    return LailaCalls()


def peer_client(place: Place, address: str) -> Calls:
    if address.startswith("postgresql:"):
        from .postgres_calls import PostgresCalls

        return PostgresCalls(address)
    if address:
        from .s3_calls import S3Calls

        return S3Calls(address)
    from .etcd_calls import EtcdCalls

    return EtcdCalls(place)


def time_rows(client: Calls, work: str, sizes: dict[str, int], seconds: float) -> dict[str, object]:
    """Return the milliseconds for each row, or its error under `failed.`. A call that the client lacks has neither."""
    numbers: dict[str, object] = {}
    for row, size in sizes.items():
        try:
            numbers[f"{work}.{row}"] = milliseconds(WORKS[row.partition(".")[0]](client, size), seconds)
        except NotImplementedError:
            continue
        except Exception as error:  # any failure of any contender is reported
            numbers[f"failed.{work}.{row}"] = f"{type(error).__name__}: {error}"
    return numbers


def main() -> None:
    begin_child()
    name, work, seconds, sizes, where, address = sys.argv[1:7]
    place = Place.from_json(where)
    os.chdir(place.folder)
    with last_work():
        with contextlib.ExitStack() as stack:
            if not address:
                stack.enter_context(three_servers("laila" if name == "laila" else "etcd", place))
            client = laila_client(place, address) if name == "laila" else peer_client(place, address)
            numbers = time_rows(client, work, json.loads(sizes), float(seconds))
        say(numbers)


if __name__ == "__main__":
    main()
