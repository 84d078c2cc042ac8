"""Runs the blocks of a page in their order: `python session.py STEPS.json`, in the reader's folder.

All Python blocks are one program, and all shell blocks run in one bash. A traceback names the line of the page.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import re
import subprocess
import sys
import time
import types
from pathlib import Path


def _runs(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


class Session:
    def __init__(self, scratch: Path) -> None:
        self.scratch = scratch
        self.printed = ""
        self.program = sys.modules["__main__"] = types.ModuleType("__main__")
        self.bash = subprocess.Popen(
            ["bash", "-euo", "pipefail"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            close_fds=False,  # for forked_laila.py
        )

    def python(self, text: str, page: str, line: int, _: str) -> None:
        with contextlib.redirect_stdout(io.StringIO()) as out:
            exec(compile("\n" * line + text, page, "exec", dont_inherit=True), vars(self.program))  # noqa: S102
        self.printed = out.getvalue()

    def sh(self, text: str, page: str, line: int, until: str) -> None:
        """Run shell. With `until`, run it in the background, and wait until it has printed this text."""
        script = self.scratch / f"{Path(page).name}-{line}-{time.monotonic_ns()}"
        log = script.with_name(f"{script.name}.log")
        text = re.sub(r"(?m)^(\S.*?) +# exit code (\d).*", r"code=0; \1 || code=$?; [ $code = \2 ]", text)
        script.write_text("\n" * line + text, encoding="utf-8")
        log.touch()
        start = f"source '{script}' </dev/null &>'{log}'" + (" & echo $!" if until else "; echo")
        print(start, file=self.bash.stdin, flush=True)
        answer = self.bash.stdout.readline()  # none if bash has ended at an error
        succeeded = bool(answer)
        while succeeded and until not in log.read_text(encoding="utf-8"):
            succeeded = _runs(int(answer))
            time.sleep(0.05)
        self.printed = log.read_text(encoding="utf-8")
        if not succeeded:
            sys.exit(f"{page}:{line} failed:\n{text}\nIt printed:\n{self.printed[-6000:]}")

    def file(self, text: str, page: str, line: int, name: str) -> None:
        Path(name).write_text(text, encoding="utf-8")

    def output(self, text: str, page: str, line: int, _: str) -> None:
        """Compare with what the last block printed. `…` stands for any text, and line breaks count as spaces."""
        pattern = ".*".join(re.escape(part.strip()) for part in " ".join(text.split()).split("…"))
        if not re.fullmatch(pattern, " ".join(self.printed.split())):
            sys.exit(f"{page}:{line} shows:\n{text}\nThe block before it printed:\n{self.printed}")


def main(steps: Path) -> None:
    sys.path[0] = ""
    session = Session(steps.parent)
    with session.bash:
        for kind, *step in json.loads(steps.read_text(encoding="utf-8")):
            getattr(session, kind)(*step)
    steps.with_suffix(".done").touch()  # a block may end the program early with exit code 0


if __name__ == "__main__":
    main(Path(sys.argv[1]))
