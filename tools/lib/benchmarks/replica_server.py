"""Runs one server: `python -m benchmarks.replica_server NAME NUMBER PLACE`. Prints its pid as one JSON line."""

from __future__ import annotations

import json
import os
import sys

from .processes import begin_child
from .replica_contender import Place, become, load


def main() -> None:
    """Execute the server, which is killed when the harness exits."""
    begin_child()
    name, number, place = sys.argv[1:4]
    command = load(name)(Place.from_json(place)).serve(int(number))
    print(json.dumps({"pid": os.getpid()}), flush=True)
    become(command)


if __name__ == "__main__":
    main()
