"""The three rounds of a rotation. Processes in neighboring rounds accept each other, so each round waits for all.

There is no record of progress besides the secrets themselves. A new secret ends with a tag that names its predecessor,
so any machine can tell from a pair which round it is, and continue. Without the tag, rounds 1 and 2 would look alike,
and resuming would need a journal that every operator's machine and secret store shares.
"""

from __future__ import annotations

import contextlib
import hmac
import os
import shlex
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from itertools import permutations
from pathlib import Path
from typing import Any

from laila.cli.secret.deployments import DeployedNodes, LocalSecretFile, SecretCopy
from laila.cli.secret.report import SecretReport, fingerprints
from laila.errors import (
    BadConfig,
    ConditionFailed,
    DeadlineExceeded,
    LailaError,
    StorageError,
    Unreachable,
)
from laila.system.files.durable_files import fsync, reported
from laila.system.files.paths import expanded
from laila.system.files.privacy import make_private
from laila.system.files.text_files import decode
from laila.trust.authorities import Holder, credential, holder_of
from laila.trust.keyring import Role
from laila.trust.secret import new_secret, weakness

Contents = Mapping[SecretCopy, tuple[str, ...]]
ROUNDS = ("accept the new secret too", "use the new secret", "retire the old secret")
POLL_INTERVAL = 1.0
HASTEN_INTERVAL = 5.0
"""Seconds between two attempts to hasten a round. The first may come before the change has reached a machine."""
_TAG_LENGTH = 8
_PROGRAM_ADVICE = (
    "A program follows if it has this version of laila and reads the changed secret through LAILA_SECRET_FILE (on "
    "Kubernetes also LAILA_ALSO_ACCEPT); name its own copy with --secret-file. --force continues without it, "
    "and it can then neither connect nor sign artifacts that others trust until it has the new secret"
)


def successor(old: str) -> str:
    """Return a new random secret that can be recognized as the successor of `old`."""
    while True:
        new = _tagged(new_secret(), old)
        if weakness(new) is None:
            return new


def _tagged(random: str, old: str) -> str:
    return random + hmac.digest(random.encode(), old.encode(), "sha256").hex()[:_TAG_LENGTH]


def _stages(old: str, new: str, holder: Holder = Role.NODE) -> list[tuple[str, ...]]:
    """What a holder has before the rotation, and after each round."""
    old = credential(old, holder)
    new = credential(new, holder)
    return [(old,), (old, new), (new, old), (new,)]


def _holders(contents: Contents) -> dict[SecretCopy, Holder]:
    return {copy: holder_of(content[0]) if content else Role.NODE for copy, content in contents.items()}


def _position(contents: Contents) -> tuple[str, str, int]:
    """Return the old secret, the new one, and the last round that was begun. Raises BadConfig."""
    holders = _holders(contents)
    old, new, begun = _secret_position(
        {copy: content for copy, content in contents.items() if holders[copy] is Role.NODE}
    )
    for copy, content in contents.items():
        stages = _stages(old, new, holders[copy])
        if content not in stages:
            raise BadConfig(
                f"nothing was changed: the credential in {copy} is not derived from the secret of these nodes; "
                "replace it with the output of `laila credential show`, or of `laila secret credential`"
            )
        begun = max(begun, stages.index(content))
    return old, new, begun


def _secret_position(contents: Contents) -> tuple[str, str, int]:
    distinct = set(contents.values())
    secrets = {secret for content in distinct for secret in content}
    if len(secrets) == len(distinct) == 1:
        (old,) = secrets
        return old, successor(old), 0
    for old, new in permutations(secrets, 2):
        stages = _stages(old, new)
        if new == _tagged(new[:-_TAG_LENGTH], old) and distinct <= set(stages):
            return old, new, max(map(stages.index, distinct))
    held = "; ".join(
        f"{copy} has {' and '.join(fingerprints(content)) or 'none'}" for copy, content in contents.items()
    )
    raise BadConfig(
        f"the secrets are not those of one rotation by this command (fingerprints: {held}); "
        "leave only the secret that the nodes use in each place, and run it again"
    )


@dataclass
class SecretRotation:
    """One run of `laila secret rotate`. The arguments are its options."""

    deployment: DeployedNodes
    other_copies: Sequence[SecretCopy]
    save_old: Path | None
    timeout: float
    min_round: float
    force: bool
    progress: Callable[[str], None]
    warn: Callable[[str], None]
    _uncertified: list[str] = field(default_factory=list, init=False)
    """The volumes on which a node could not certify the signers, at the last survey."""
    _down: dict[str, str] = field(default_factory=dict, init=False)
    """The nodes and members that `force` has left out, each with its reason. No round waits for them."""
    _files: dict[str, Sequence[str]] = field(default_factory=dict, init=False)
    """The secret files of each node that has answered."""

    def run(self) -> dict[str, Any]:
        """Begin or continue the rotation, and return a summary. Raises LailaError, after which it can be run again."""
        started = time.monotonic()
        reports, problems = self._survey(leave_out=self.force)
        if problems:
            rule = (
                "--force can skip only a minority that is down"
                if self.force
                else "without --force every node must take part"
            )
            raise Unreachable(f"nothing was changed, because {rule}: {'; '.join(problems)}")
        own = {node: self.deployment.copy_of(node, report["files"]) for node, report in reports.items()}
        copies = list(dict.fromkeys([*own.values(), *self.other_copies, *self.deployment.credentials()]))
        contents = {copy: _read(copy) for copy in copies}
        for node in self.deployment.nodes():
            if node in self._down and (found := self._copy_of_down_node(node, contents)):
                own[node] = found[0]
                contents.update([found])
        copies = list(contents)
        holders = _holders(contents)
        old, new, begun = _position(contents)
        stages = _stages(old, new)
        if begun:
            self.progress(f"continuing the rotation that stopped in round {begun}")
        else:
            self._require_settled(reports, own, old)
        rewritten = {copy.path.resolve() for copy in copies if isinstance(copy, LocalSecretFile)}
        if self.save_old is not None and self.save_old.resolve() in rewritten:
            raise BadConfig(f"--save-old: the rotation rewrites {self.save_old}; name a new file")
        saved = self._save(old)
        if self._down and not saved.is_file():
            raise BadConfig(
                f"nothing was changed: artifacts on {', '.join(self._down)} may need the old secret, "
                "so --force needs a file in --save-old"
            )
        skipped: list[str] = []
        for number in range(begun or 1, len(stages)):
            self.progress(f"round {number} of {len(ROUNDS)}: {ROUNDS[number - 1]}")
            # To continue after an interruption, each credential must be derivable from a secret that is still stored.
            for copy in sorted(copies, key=lambda copy: holders[copy] is Role.NODE, reverse=number == 1):
                held = _stages(old, new, holders[copy])
                if not self._advance(copy, held[: number + 1], own):
                    copies.remove(copy)
            skipped += self._wait(stages[number], skipped, saved)
        return {
            "nodes": [node for node in reports if node not in self._down],
            "down": list(self._down),
            "written": [str(copy) for copy in copies if holders[copy] is Role.NODE],
            "credentials": [str(copy) for copy in copies if holders[copy] is not Role.NODE],
            "old_secret_file": str(saved),
            "resumed": bool(begun),
            "skipped": [*self._down.values(), *skipped],
            "repair": self._repair(saved) if self._uncertified else None,
            "seconds": round(time.monotonic() - started, 1),
        }

    def _copy_of_down_node(self, node: str, others: Contents) -> tuple[SecretCopy, tuple[str, ...]] | None:
        """Return a node's copy and its content, if it can be read and belongs to the same rotation as the others.

        A node that has not answered is assumed to have its files where another node has them.
        """
        try:
            copy = self.deployment.copy_of(node, self._files.get(node) or next(iter(self._files.values())))
            content = _read(copy)
            old, _, _ = _position({**others, copy: content})
        except LailaError:
            return None
        # A copy that has missed the last rotation would turn this run into the end of that one, with no new secret.
        return (copy, content) if old == _position(others)[0] else None

    def _advance(
        self, copy: SecretCopy, stages: Sequence[tuple[str, ...]], own: Mapping[str, SecretCopy]
    ) -> bool:
        """Write the last of the stages. Returns False if that fails, and only nodes that are down read the copy."""
        try:
            _write(copy, stages[-1], expected=stages)
        except Unreachable, StorageError:
            readers = {node for node in own if own[node] == copy}
            if not readers or readers - self._down.keys():
                raise
            return False
        return True

    def _require_settled(
        self, reports: Mapping[str, SecretReport], copies: Mapping[str, SecretCopy], secret: str
    ) -> None:
        """Make sure that the nodes have just this secret. They may still be loading the end of another rotation."""
        expected = fingerprints([secret])
        for node, report in reports.items():
            if report["fingerprints"] and report["fingerprints"][:1] != expected:
                raise BadConfig(
                    f"nothing was changed: {node} does not use the secret in {copies[node]}; "
                    "put the one that it uses back there"
                )
        if any(report["fingerprints"] != expected for report in reports.values()):
            self._wait((secret,), (), None)

    def _save(self, old: str) -> Path:
        """Keep the old secret, under which earlier backups are signed. Never overwrites another one."""
        path = self.save_old
        if path is None:
            home = os.environ.get("XDG_STATE_HOME") or expanded("~/.local/state", "pass --save-old")
            path = Path(home, "laila", "old-secrets", fingerprints([old])[0])
        with reported(f"save the old secret in {path} (--save-old)"):
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "r+b") as file:
                if decode(file.read(), "replace").strip() not in ("", old):
                    raise BadConfig(f"--save-old: {path} has other content; name a new file")
                make_private(file, str(path))
                file.seek(0)
                file.write(f"{old}\n".encode())
                file.flush()
                if path.is_file():
                    file.truncate()
                    fsync(file.fileno())
        return path

    def _survey(self, *, leave_out: bool = False) -> tuple[dict[str, SecretReport], list[str]]:
        """Return the reports of the ready nodes, and why any node or member cannot take part.

        With `leave_out`, those that are down or not ready are skipped, as long as each store keeps a majority.
        """
        nodes = [node for node in self.deployment.nodes() if node not in self._down]
        with ThreadPoolExecutor(8) as threads:
            asked = {node: threads.submit(self.deployment.report, node) for node in nodes}
        reports = {}
        down = {}
        problems = []
        for node, answer in asked.items():
            try:
                report = answer.result()
            except BadConfig:
                raise
            except LailaError as error:
                down[node] = f"{node}: {error}"
            else:
                self._files[node] = report["files"]
                if report["reasons"]:
                    down[node] = f"{node} is not ready: {'; '.join(report['reasons'])}"
                else:
                    reports[node] = report
        problems += [f"{node}: {report['error']}" for node, report in reports.items() if report["error"]]
        missing, majority = _missing_members(reports)
        # A node that is down cannot say which member it serves, so members are named only if nothing explains them.
        if not (problems or down or self._down):
            down = {
                where: f"the member {where} is not among these nodes; include it, or remove it from the store"
                for where in missing
            }
        if leave_out and reports and majority and not problems:
            for reason in down.values():
                self.progress(f"continuing without a node: {reason}")
            self._down |= down
            return reports, []
        return reports, [*problems, *down.values()]

    def _wait(self, secrets: Sequence[str], skipped: Sequence[str], saved: Path | None) -> list[str]:
        """Wait until everyone has these secrets. Return what `force` skipped, or raise DeadlineExceeded.

        `saved` is where the old secret was written; None before the first round.
        """
        started = time.monotonic()
        shown = ""
        warned = False
        last = len(secrets) == 1
        hasten_at = started
        while True:
            if time.monotonic() >= hasten_at:
                with contextlib.suppress(Unreachable):
                    self.deployment.hasten()
                hasten_at = time.monotonic() + HASTEN_INTERVAL
            time.sleep(POLL_INTERVAL)
            overdue = time.monotonic() - started >= self.timeout
            leave_out = self.force and overdue and saved is not None and saved.is_file()
            required, optional = self._pending(secrets, leave_out=leave_out)
            optional = [candidate for candidate in optional if candidate not in skipped]
            waited = time.monotonic() - started
            pending = "; ".join(required or optional)
            may_skip = self.force and not required
            if may_skip and self._uncertified and saved:
                may_skip = saved.is_file()  # nothing could repair the volumes without the old secret
                if may_skip and optional and not warned:
                    self.warn(self._volume_advice(saved, retired=last))
                    warned = True
            if not pending or (overdue and may_skip):
                time.sleep(0 if last else max(0.0, self.min_round - waited))
                return optional
            if overdue:
                advice = self.deployment.advice if required else _PROGRAM_ADVICE
                if self._uncertified and saved and not required:
                    advice = self._volume_advice(saved, retired=last)
                    if last:  # running the command again would begin another rotation
                        raise DeadlineExceeded(f"the secret was rotated, but {pending}. {advice}")
                sentences = [
                    f"the rotation stopped after waiting {self.timeout:g} s: {pending}",
                    advice,
                    "The cluster can stay in this round; run the same command again to continue",
                ]
                raise DeadlineExceeded(". ".join(filter(None, sentences)))
            if pending != shown:
                self.progress(f"  waiting: {pending}")
                shown = pending

    def _repair(self, saved: Path) -> str:
        old = str(saved) if saved.is_file() else "OLD_SECRET_FILE"
        stores = [word for store in self._uncertified for word in ("--store", store)]
        return shlex.join(["laila", "secret", "renew", *stores, "--also-accept", old])

    def _volume_advice(self, saved: Path, *, retired: bool) -> str:
        artifacts = f"artifacts in {', '.join(self._uncertified)}"
        repair = f"a user who can write there runs `{self._repair(saved)}` with the new secret"
        if retired:
            return f"Some {artifacts} may be unreadable until {repair}"
        remedy = "Let the nodes read and write every store there"
        if not saved.is_file():
            return f"{remedy}. --force would make {artifacts} unreadable for ever, so it needs a file in --save-old"
        return f"{remedy}. Otherwise --force makes {artifacts} UNREADABLE until {repair}"

    def _pending(self, secrets: Sequence[str], *, leave_out: bool) -> tuple[list[str], list[str]]:
        """Return what the nodes still have to do, and what else is missing, which `force` may skip."""
        try:
            reports, required = self._survey(leave_out=leave_out)
        except Unreachable as error:
            return [str(error)], []
        optional = []
        self._uncertified = sorted(
            {volume for report in reports.values() for volume in report["volume_errors"]}
        )
        for node, report in reports.items():
            if report["secrets"] > len(secrets):
                required.append(f"{node} still accepts another secret, from {' or '.join(report['files'])}")
            elif report["fingerprints"] != fingerprints(secrets):
                required.append(f"{node} has not loaded the change")
            elif not report["certified"]:
                required.append(f"{node} is certifying signers")
            optional += [f"{peer}, connected to {node}, has not followed" for peer in report["behind"]]
            if len(report["unreachable"]) > len(self._down):
                optional += [f"{node} cannot reach its peer {peer}" for peer in report["unreachable"]]
            optional += [
                f"{node} cannot certify a volume: {error}" for error in report["volume_errors"].values()
            ]
        return required, optional


def _missing_members(reports: Mapping[str, SecretReport]) -> tuple[list[str], bool]:
    """Return the members of stores that none of these nodes serves, and whether each store has a majority left."""
    stores = [store for report in reports.values() for store in report["stores"]]
    present = {store["member"] for store in stores}
    newest = {store["store"]: store for store in sorted(stores, key=lambda store: store["number"])}
    missing = []
    majority = True
    for store in newest.values():
        members = store["members"]
        absent = [
            where for id, where in members.items() if id not in present and where.startswith("laila://")
        ]
        missing += absent
        majority &= 2 * len(absent) < len(members)
    return missing, majority


def _read(copy: SecretCopy) -> tuple[str, ...]:
    try:
        return tuple(dict.fromkeys(copy.read()))
    except Unreachable as error:
        raise Unreachable(f"cannot read {copy}: {error}") from None


def _write(copy: SecretCopy, secrets: Sequence[str], expected: Sequence[tuple[str, ...]]) -> None:
    if _read(copy) not in expected:
        raise ConditionFailed(
            f"{copy} was changed by someone else; unless another rotation is running, run the command again"
        )
    try:
        copy.write(secrets)
    except Unreachable as error:
        raise Unreachable(f"cannot write {copy}: {error}; run the same command again to continue") from None
