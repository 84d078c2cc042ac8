"""tools/lowest leaves out no extra."""

import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_each_extra_for_users_has_a_call_that_exists():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    calls = [line.split() for line in (ROOT / "tools/lib/extras.txt").read_text().splitlines()[1:]]
    assert {extra for extra, _ in calls} == extras.keys() - {"test", "dev"}
    assert all((ROOT / test.partition("::")[0]).is_file() for _, test in calls)
