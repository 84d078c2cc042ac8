"""`laila lab races -- COMMAND` without a compose file: no nodes, no engine, and one run of the tests."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path

from laila.errors import LabError
from laila.finder.campaign.agenda import Agenda, file_name
from laila.finder.campaign.coverage import Coverage
from laila.finder.campaign.failures import Failures
from laila.finder.campaign.harness import Ledger, Observation
from laila.finder.campaign.options import CampaignOptions, Scope
from laila.finder.campaign.report import CampaignReport, Interrupted
from laila.finder.command import docker_shim
from laila.finder.command.process import CommandProcess
from laila.finder.command.program import error_in, install_hooks
from laila.finder.races.in_process.agents import private_directory
from laila.finder.races.in_process.search import InProcessSearch
from laila.lab.drivers.run_registry import new_run_id
from laila.lab.history.record import History
from laila.lab.report import run_folder
from laila.lab.report.result import RunResult, StepResult
from laila.lab.run.plan import RunOptions
from laila.lab.run.progress import ProgressDisplay
from laila.lab.run.signals import uninterruptible
from laila.lab.topology.passwords import Passwords

NAME = "in-process"
_STEPS = {"races": "race the writing requests", "tests": "the tests", "covered": "coverage"}


class StandaloneSearch:
    """Runs a test command on this machine, and races the requests that it sends to an application in its process.

    Args:
        run_options: The output directory, and the command that repeats the search.
        known: The keys of accepted findings, each with the reason.
    """

    def __init__(
        self,
        options: CampaignOptions,
        run_options: RunOptions,
        scope: Scope,
        known: Mapping[str, str],
        progress: ProgressDisplay,
    ) -> None:
        self._scope = scope
        self._progress = progress
        self._command = run_options.command
        self._run_id = new_run_id()
        out = run_options.directory
        passwords = Passwords(scope.argv, os.environ)
        name = file_name(*scope.names(NAME), passwords)
        agenda = Agenda(out, name, options.part, only_changed=options.only_changed, passwords=passwords)
        directory = run_folder.make(out, f"{self._run_id}-races")
        self._ledger = Ledger(
            options,
            directory,
            agenda,
            Coverage(agenda),
            Failures(known, only_damage=options.only_damage),
            passwords=passwords,
        )
        self._search = InProcessSearch(self._ledger, progress, scope)
        self._log = directory / "logs" / "command.log"
        self._code = 0

    def run(self) -> RunResult:
        """Run the search and write its report. Raises Interrupted after that."""
        ledger = self._ledger
        steps: list[StepResult] = []
        interrupt = None
        ledger.limit.deadline = time.monotonic() + ledger.options.seconds
        ledger.limit.applies = lambda: ledger.agenda.has_tried_any
        self._progress.plan(_STEPS)
        with History(ledger.directory / run_folder.HISTORY, ledger.passwords) as history:
            ledger.coverage.started = history.started
            for key, step in zip(
                _STEPS, (self._race, self._require_passed, ledger.require_coverage), strict=True
            ):
                began = history.now()
                self._progress.begin(key)
                try:
                    state, detail = ("skipped", "interrupted") if interrupt else ("ok", step())
                except LabError as error:
                    state = "error"
                    detail = str(error)
                except KeyboardInterrupt as error:
                    state = "error"
                    detail = "interrupted"
                    interrupt = error
                self._progress.end(key, state, detail)
                steps.append(StepResult(key, _STEPS[key], state, detail, began, history.now() - began))
        result = RunResult(
            self._run_id, NAME, NAME, "", (), 0, self._command, history.started, history.now(), tuple(steps)
        )
        with uninterruptible():
            result = CampaignReport(ledger, Observation(""), "", self._remarks()).write(result)
        if interrupt:
            raise Interrupted(result) from interrupt
        return result

    def _remarks(self) -> list[str]:
        unjudged = "; ".join(self._search.tally.unjudged)
        return [*self._search.remarks, *([f"Not judged: {unjudged}."] if unjudged else [])]

    def _race(self) -> str:
        with private_directory() as directory:
            install_hooks(directory / "hooks")
            environment = {
                **os.environ,
                **docker_shim.hook_variables(os.environ, str(directory / "hooks"), ""),
                **docker_shim.race_variables(str(directory), self._scope.test),
                "LAILA_LAB_RACES_ROOT": str(Path.cwd()),
            }
            with self._search.listening(directory / docker_shim.RACE_SOCKET):
                self._code = self._run_command(environment)
        if errors := self._search.errors:
            raise LabError("; ".join(errors))
        if not self._code and (reason := self._search.why_nothing_was_raced()):
            raise LabError(reason)
        return self._search.tally.summary

    def _run_command(self, environment: Mapping[str, str]) -> int:
        with tempfile.NamedTemporaryFile() as output:
            try:
                return self._wait(CommandProcess(self._scope.argv, environment, Path(output.name)))
            finally:
                run_folder.append_log(self._log, output.read(), self._ledger.passwords)

    def _wait(self, process: CommandProcess) -> int:
        with closing(process):
            try:
                return process.wait()
            except KeyboardInterrupt:
                with uninterruptible():
                    self._search.stop()
                    process.interrupt()
                raise

    def _require_passed(self) -> str:
        if self._code:
            error = error_in(self._log.read_text(encoding="utf-8", errors="replace"))
            raise LabError(
                f"the command exited with code {self._code} ({error}); its output is in {self._log}"
            )
        return "passed"
