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
    from .laila_calls import APPLICATION, LailaCalls

    secret = place.folder / "secret"
    secret.touch(mode=0o600)
    secret.write_text(place.secret)
    separator = "&" if "?" in address else "?"
    on_nodes = f"laila://127.0.0.1:{place.port(0)}/cluster/{APPLICATION}"
    os.environ["LAILA_STORE"] = f"{address}{separator}application={APPLICATION}" if address else on_nodes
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


def with_grants(client: Calls) -> Calls:
    from .laila_calls import LailaCalls

    return LailaCalls(secret=client.issue_credential("benchmark"))


def time_rows(clients: dict[str, Calls], sizes: dict[str, int], seconds: float) -> dict[str, object]:
    """Return the milliseconds for each row, or its error under `failed.`. A call that a client lacks has neither.

    The key of a client begins the names of its figures, and the first is the name of the workload.
    """
    numbers: dict[str, object] = {}
    work = next(iter(clients))
    for row, size in sizes.items():
        try:
            workloads = [WORKS[row.partition(".")[0]](client, size) for client in clients.values()]
            medians = milliseconds(workloads, seconds * len(clients))
            numbers.update(zip((f"{name}.{row}" for name in clients), medians, strict=True))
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
            clients = {work: with_grants(client), "secret": client} if work == "grants" else {work: client}
            numbers = time_rows(clients, json.loads(sizes), float(seconds))
        say(numbers)


if __name__ == "__main__":
    main()
