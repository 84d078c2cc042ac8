"""Keeps the secret and the credentials out of the user's repository and images.

In an ignore file the last matching line wins, so a line at the end holds whatever the others say. Git obeys the file
that is nearest to the secret. An image builder obeys one file only: that of its Dockerfile, or else that of its
context, which may be any folder above the secret.
"""

from __future__ import annotations

import os
import shutil
import stat
import subprocess
from collections.abc import Iterator, Sequence
from fnmatch import fnmatch
from pathlib import Path

from laila.cli.init.project import GIT_PATTERNS, IGNORE_FILE, SECRET_FILES
from laila.errors import BadConfig
from laila.system.files.text_files import read_text

_MAX_BYTES = 16 << 20
_SUFFIXES = (".dockerignore", ".containerignore")
_BUILD_FILES = ("*[Dd]ockerfile*", "*[Cc]ontainerfile*", "*compose*.y*ml")
_NOT_SOURCES = (".git", "node_modules", "site-packages")


def exclude_secrets(directory: Path) -> list[Path]:
    """Add the missing lines to the ignore files of a project, and return those that have changed."""
    directory = directory.resolve()
    wanted: dict[Path, Sequence[str]] = {directory / IGNORE_FILE: GIT_PATTERNS}
    wanted |= dict.fromkeys(_of_images(directory), (SECRET_FILES,))
    # Those files go with their branch, and the secrets stay. This list belongs to the clone.
    if excludes := _git(directory, "rev-parse", "--git-path", "info/exclude").removesuffix("\n"):
        (directory / excludes).parent.mkdir(exist_ok=True)
        _end_with(directory / excludes, (SECRET_FILES,))
    return [file for file, patterns in wanted.items() if _end_with(file, patterns)]


def require_untracked(directory: Path, names: Sequence[str]) -> None:
    """Raise BadConfig if Git tracks one of these files, because it would then commit it in spite of an ignore file."""
    if tracked := " ".join(_git(directory, "ls-files", "--", *names).split()):
        raise BadConfig(
            f"Git would commit the new secret; in {directory}, first run: git rm --cached {tracked}"
        )


def _git(directory: Path, *arguments: str) -> str:
    """Return the output of Git, or "" outside of a repository. If Git refuses that, it commits nothing there either."""
    folders = (directory.resolve(), *directory.resolve().parents)
    git = shutil.which("git")
    if not (git and any((folder / ".git").exists() for folder in folders)):
        return ""
    return os.fsdecode(
        subprocess.run([git, *arguments], cwd=directory, capture_output=True, check=False).stdout
    )


def _of_images(directory: Path) -> list[Path]:
    """Return the ignore files that a build may obey whose context has the directory. Some may not exist yet."""
    contexts = _contexts(directory)
    build_files = [file for file in _files_below(contexts) if _is_build_file(file.name)]
    if all(file.is_relative_to(directory) for file in build_files):
        contexts = [directory]
    of_dockerfiles = [file for file in build_files if file.suffix in _SUFFIXES]
    of_podman = [file for folder in contexts if (file := folder / ".containerignore").exists()]
    return [*(folder / ".dockerignore" for folder in contexts), *of_podman, *sorted(of_dockerfiles)]


def _contexts(directory: Path) -> list[Path]:
    """Return the directory and its parents, up to the last that is the root of a repository or builds images."""
    home = Path(os.path.expanduser("~")).resolve()  # noqa: PTH111  there may be none
    folders = [directory]
    count = 1
    for folder in directory.parents:
        if home.is_relative_to(folder) or not _is_project_folder(folder):
            break
        folders.append(folder)
        if (folder / ".git").exists() or any(_is_build_file(file.name) for file in folder.iterdir()):
            count = len(folders)
    return folders[:count]


def _is_project_folder(folder: Path) -> bool:
    """Return whether the user can change a folder, and does not share it with everybody as /tmp is shared."""
    is_shared = folder.stat().st_mode & stat.S_ISVTX
    return folder != folder.parent and not is_shared and os.access(folder, os.R_OK | os.W_OK)


def _is_build_file(name: str) -> bool:
    return name.endswith(_SUFFIXES) or any(fnmatch(name, pattern) for pattern in _BUILD_FILES)


def _files_below(contexts: Sequence[Path]) -> Iterator[Path]:
    """Yield the files of a project, but not those of its dependencies or of other repositories."""
    for folder, subfolders, names in os.walk(contexts[-1]):
        if ".git" in (*subfolders, *names) and Path(folder) not in contexts:
            subfolders.clear()
            continue
        subfolders[:] = [name for name in subfolders if name not in _NOT_SOURCES]
        yield from (Path(folder, name) for name in names)


def _end_with(file: Path, patterns: Sequence[str]) -> bool:
    """Append each pattern that the file lacks, or that a later exception may undo. Return whether there was one."""
    text = (
        read_text(file, "save it as UTF-8, so that it can name the secret", _MAX_BYTES)
        if file.exists()
        else ""
    )
    in_force: set[str] = set()
    for line in text.split("\n"):
        if line.lstrip().startswith("!"):
            in_force.clear()
        in_force.add(line.rstrip())
    missing = "".join(f"{pattern}\n" for pattern in patterns if pattern not in in_force)
    if missing:
        with file.open("a", encoding="utf-8") as output:
            output.write(missing if text.endswith("\n") or not text else f"\n{missing}")
    return bool(missing)
