"""The commands that work on saved histories and start no nodes: `recheck` and `judge`."""

from __future__ import annotations

import argparse
import math
from pathlib import Path

from laila.cli.lab.output import print_result
from laila.errors import BadConfig
from laila.lab.checkers.wing_gong import Bounds
from laila.lab.history import edn
from laila.lab.history.judge import judge_file
from laila.lab.history.models import JudgeOptions
from laila.lab.report import recheck as rechecking
from laila.lab.report.run_folder import RECORDINGS


def recheck(options: argparse.Namespace) -> int:
    path = Path(options.directory)
    if path.suffix == ".gz" or any(path.rglob(f"{RECORDINGS}/*")):
        return _recheck_recordings(options)
    rechecked = rechecking.recheck(options.directory, write=options.write)
    judged = [judgement.to_dict() for judgement in rechecked.judgements]
    output = {
        "verdict": rechecked.verdict.value,
        "same": rechecked.same,
        "judgements": judged,
        "causes": rechecked.causes,
        "findings": [],
    }
    print_result(options, output, rechecked.text)
    return rechecked.verdict.exit_code


def _recheck_recordings(options: argparse.Namespace) -> int:
    from laila.finder.recheck import recheck_recordings  # histories are judged without the finder

    if options.write:
        raise BadConfig("--write applies to a history of operations, and a test command has none")
    rechecked = recheck_recordings(options.directory)
    output = {
        "verdict": rechecked.verdict.value,
        "same": rechecked.same,
        "judgements": [],
        "causes": [],
        "findings": [
            {
                "key": str(finding.key),
                "title": finding.title,
                "evidence": finding.evidence,
                "damages_data": finding.damages_data,
                "doubt": finding.doubt and finding.doubt.name,
            }
            for finding in rechecked.findings
        ],
    }
    print_result(options, output, rechecked.text)
    return rechecked.verdict.exit_code


def judge(options: argparse.Namespace) -> int:
    if not 0 < options.search < math.inf:
        raise BadConfig(f"--search must be greater than 0, not {options.search:g}")
    try:
        ((_, initial),) = edn.values(options.initial)
    except ValueError:
        raise BadConfig(
            f'--initial must be one EDN value, such as 0 or "a", not {options.initial!r}'
        ) from None
    chosen = JudgeOptions(
        initial=initial,
        bounds=Bounds(options.search),
        isolation=options.isolation or "",
        total=options.total,
        negative_balances=options.negative_balances,
        redelivery=options.redelivery,
    )
    file = judge_file(options.file, options.model, chosen)
    judged = [judgement.to_dict() for judgement in file.judgements]
    print_result(options, {"verdict": file.verdict.value, "judgements": judged}, file.text)
    return {"ok": 0, "illegal": 1, "unknown": 2}[file.verdict.value]
