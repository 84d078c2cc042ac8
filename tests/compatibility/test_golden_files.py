"""What earlier releases wrote can be read, and no message, format or public name changes by accident."""

from __future__ import annotations

import difflib
import re
from collections.abc import Collection, Iterable
from pathlib import Path

import pytest

from laila.version import LEVEL, VERSION
from tests.compatibility import messages, next_release, schema, stored_data, surface
from tests.compatibility.golden_files import CHANGELOG, GOLDEN, extract, message_lines, text_of

UPGRADING = "### Upgrading"
RECORD = "`python -m tests.compatibility.golden_files`"
MESSAGES = f"""A message or a stored record has changed. Nodes of the previous release must still understand it:
- Never remove, reorder or retype a field. Add an optional one at the end of a request, or add a kind of request.
- A log entry or a stored record cannot grow. Add a new kind, and write it only once the store has its level.
Then raise LEVEL if this release has not done so yet, and run {RECORD}. See docs/internals/changing-formats.md."""
FORMATS = f"""The files of a storage have changed. This release must read the old ones, and the previous one the new:
- Write a new format of a replica's own files only once the store has its level.
- For all else, including the rows and entries on replicas, ship the reader one release before the writer.
Then run {RECORD}. See docs/internals/changing-formats.md."""
SURFACE = f"""The public surface has changed. You may add to it. Remove or change something only if users gain from
that, and name it in `backticks` in its step under "{UPGRADING}" in the changelog.
Then run {RECORD}. See docs/internals/changing-formats.md."""
each_release = pytest.mark.parametrize("release", sorted(GOLDEN.iterdir()), ids=lambda path: path.name)


def require_recorded(file: str, lines: Iterable[str], advice: str) -> None:
    path = GOLDEN / VERSION / file
    recorded = path.read_text() if path.exists() else ""
    changes = [
        line for line in difflib.ndiff(recorded.splitlines(), text_of(lines).splitlines()) if line[0] in "+-"
    ]
    if changes:
        pytest.fail("\n".join([advice, "", *changes[:40]]), pytrace=False)


def test_messages_have_not_changed() -> None:
    require_recorded("messages.txt", message_lines(), MESSAGES)


def test_fields_defaults_and_shared_names_have_not_changed() -> None:
    require_recorded("schema.txt", schema.lines(), MESSAGES)


@each_release
def test_the_schema_of_a_release_has_only_grown_and_only_with_the_level(release: Path) -> None:
    released, current = (
        set((one / "schema.txt").read_text().splitlines()) for one in (release, GOLDEN / VERSION)
    )
    assert sorted(schema.incompatibilities(released, current)) == [], MESSAGES


@each_release
@pytest.mark.parametrize("file", ["messages.txt", "formats.txt"])
def test_messages_and_formats_differ_from_a_release_only_with_the_level(release: Path, file: str) -> None:
    """The schema does not show a new operation, frame or status, or another format."""
    if f"level {LEVEL}" in (release / "schema.txt").read_text().splitlines():
        assert (GOLDEN / VERSION / file).read_text() == (release / file).read_text(), "raise LEVEL"


@pytest.mark.parametrize(
    ("current", "problems"),
    [
        ({"level 2", "stored Put.00 key", "call Get.00 key", "call Get.01 new = 0", "stored New.00 key"}, []),
        ({"level 1", "stored Put.00 key", "call Get.00 key", "call Get.01 new = 0"}, ["added without"]),
        ({"level 2", "stored Put.00 key", "call Get.00 key", "stored Put.01 new = 0"}, ["a stored record"]),
        ({"level 2", "stored Put.00 key", "call Get.00 name"}, ["removed or"]),
    ],
)
def test_an_incompatible_schema_is_noticed(current: set[str], problems: list[str]) -> None:
    found = list(schema.incompatibilities({"level 1", "stored Put.00 key", "call Get.00 key"}, current))
    assert len(found) == len(problems)
    assert all(map(str.startswith, found, problems, strict=False))


def test_formats_have_not_changed(tmp_path: Path) -> None:
    stored_data.write(tmp_path)
    require_recorded("formats.txt", stored_data.outline(tmp_path), FORMATS)


def test_public_names_commands_and_settings_have_not_changed() -> None:
    require_recorded("surface.txt", surface.declared(), SURFACE)


@pytest.mark.real
@pytest.mark.smoke
def test_exit_codes_json_fields_and_metrics_have_not_changed(tmp_path: Path) -> None:
    stored_data.write(tmp_path)
    require_recorded("outputs.txt", surface.observed(tmp_path), SURFACE)


@each_release
def test_the_data_and_the_backup_of_a_release_are_readable(release: Path, tmp_path: Path) -> None:
    stored_data.check(extract(release, tmp_path))


@each_release
def test_the_messages_of_a_release_are_readable(release: Path) -> None:
    decoders = {sample.name: sample.decode for sample in messages.samples()}
    for line in (release / "messages.txt").read_text().splitlines():
        name, _, data = line.rpartition(": ")
        decoders[name](bytes.fromhex(data))


@each_release
def test_a_release_gets_the_bytes_that_it_knows_unless_a_new_feature_is_used(release: Path) -> None:
    released = (release / "messages.txt").read_text().splitlines()
    frozen = {line for line in released if messages.is_frozen(line.rpartition(": ")[0])}
    assert frozen - set(message_lines()) == set(), MESSAGES


def without_a_step(gone: Collection[str], steps: str) -> list[str]:
    """Return the lines of the surface whose last name is not in the code spans of the upgrade steps."""

    def names(text: str) -> list[str]:
        return re.findall(r"[\w-]+", text)

    named = set(names(" ".join(re.findall(r"`([^`]+)`", steps))))
    # The step for a name covers its parameters, members and options.
    parents = tuple(line + separator for line in gone for separator in "(. ")
    return sorted(line for line in gone if not line.startswith(parents) and names(line)[-1] not in named)


def test_whatever_has_gone_since_the_last_release_has_its_upgrade_step() -> None:
    def lines(version: str) -> set[str]:
        files = (GOLDEN / version / name for name in ("surface.txt", "outputs.txt"))
        return {line for file in files for line in file.read_text().splitlines()}

    _, current, previous, *_ = re.split(r"^## ", CHANGELOG.read_text(), flags=re.MULTILINE)
    assert current.startswith(f"{VERSION} ")
    steps = current.partition(UPGRADING)[2].partition("\n### ")[0]
    kept = lines(VERSION) | {
        line.replace("=…)", ")") for line in lines(VERSION)
    }  # a parameter may get a default
    assert without_a_step(lines(previous.split()[0]) - kept, steps) == [], SURFACE


def test_a_break_without_a_step_is_noticed() -> None:
    gone = ["python laila.connect(timeout=…)", "command laila ls --ids", "fault pause", "fault pause on"]
    assert without_a_step(gone, "Replace `--ids`. No pause. Pass `wait=` for `timeout=`.") == ["fault pause"]


@pytest.mark.parametrize(
    ("line", "is_pinned"),
    [
        ("pytest option --lab-driver", True),
        ("pytest marker faults time", True),
        ("pytest fixture lab", True),
        ("fault partition", True),
        ("workload register keys", True),
        ("topology key nodes.command", True),
        ("python laila.Entry.data", True),
        ("python laila.Entry.cuda", False),
        ("python laila.locks.LockService.leave_to_parent", False),
        ("python laila.testing.Lab.begin_test", False),
        ("python laila.replication.admin.Admin.former_store", False),
    ],
)
def test_what_the_docs_show_is_pinned_and_nothing_internal(line: str, is_pinned: bool) -> None:
    assert (line in (GOLDEN / VERSION / "surface.txt").read_text().splitlines()) == is_pinned


def test_the_patch_of_the_next_release_fits_the_source() -> None:
    assert next_release.patched_files() != next_release.patched_files(ignores_level=True)
