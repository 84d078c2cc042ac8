"""An imitation of GitHub's runner, which runs the scripts of a job in their order, as a user without root."""

from __future__ import annotations

import os
import re
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

_NOBODY = 65534


class Runner:
    """A job's machine. Fill `checkout`, and replace the programs that must not run here with `stand_in`."""

    def __init__(self, folder: Path) -> None:
        self.home = folder
        self.checkout = folder / "checkout"
        self.programs = folder / "bin"
        self._calls = folder / "calls"
        for directory in (self.checkout, self.programs, folder / "temp"):
            directory.mkdir()
        for file in (self._calls, folder / "path"):
            file.touch()
        self.environment = {
            "CI": "true",
            "CONDA": "/usr/share/miniconda",
            "GITHUB_PATH": str(folder / "path"),
            "GITHUB_STEP_SUMMARY": str(folder / "summary"),
            "HOME": str(folder),
            "PATH": f"{self.programs}:/usr/local/bin:/usr/bin:/bin",
            "RUNNER_ENVIRONMENT": "github-hosted",
            "RUNNER_TEMP": str(folder / "temp"),
            "USER": "runner",
        }

    def stand_in(self, program: str, script: str = "") -> None:
        """Replace a program on PATH, or with a slash in its name a file of the checkout. Its calls are recorded."""
        file = (self.checkout if "/" in program else self.programs) / program
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f'#!/bin/bash\nset -eu\necho "$USER: {program} $*" >>{self._calls}\n{script}\n')
        file.chmod(0o755)

    def calls(self) -> list[str]:
        """Return the calls of the stand-ins, each as `USER: PROGRAM ARGUMENT…`."""
        return [line.strip() for line in self._calls.read_text().splitlines()]

    def run(
        self,
        job: Mapping[str, Any],
        matrix: Mapping[str, str] | None = None,
        groups: Sequence[int] = (),
        timeout: float = 60,
    ) -> str:
        """Run each step that has a script, and return their output. All must succeed."""
        account: dict[str, Any] = {}
        if os.geteuid() == 0:
            account = {"user": _NOBODY, "group": _NOBODY, "extra_groups": groups}
            subprocess.run(["chown", "-R", f"{_NOBODY}:{_NOBODY}", self.home], check=True, timeout=60)
        output = ""
        for step in job["steps"]:
            if "run" not in step:
                continue
            script = re.sub(r"\$\{\{ matrix\.(\w+) }}", lambda match: (matrix or {})[match[1]], step["run"])
            options = ["-eo", "pipefail"] if step.get("shell") == "bash" else ["-e"]
            done = subprocess.run(
                ["bash", *options, "-c", script],
                cwd=self.checkout,
                env={**self.environment, **job.get("env", {}), **step.get("env", {}), "PATH": self._path()},
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=timeout,
                **account,
            )
            assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
            output += done.stdout
        return output

    def _path(self) -> str:
        added = Path(self.environment["GITHUB_PATH"]).read_text().splitlines()
        return ":".join([*added, self.environment["PATH"]])


@contextmanager
def fresh_runner() -> Iterator[Runner]:
    """A runner outside pytest's folders, which no other user may enter."""
    with tempfile.TemporaryDirectory(prefix="laila-runner-") as folder:
        yield Runner(Path(folder))
