"""The seed's class, as a negative control. Child processes import this module, so it does without pytest."""

from __future__ import annotations

from pathlib import Path
from typing import Any

SEED = Path(__file__).parents[1] / "seeds" / "multi_node.py"


def seed_class() -> Any:
    """`DistributedAgent` as the seed's author wrote it."""
    source, usage, _ = SEED.read_text(encoding="utf-8").partition("# Usage")
    assert usage, "the seed's program has no usage at its end any more"
    names: dict[str, Any] = {}
    exec(compile(source, str(SEED), "exec"), names)  # noqa: S102  # the program under test
    return names["DistributedAgent"]
