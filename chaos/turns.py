"""Tests, drills and scripts take turns on a cluster, so that none reverts or faults it under another.

Each holder and each waiter keeps a locked file in the run directory, so the kernel ends the claim of one that is
killed. Waiters go in the order of their arrival. A process shares its turn with its ancestors and its descendants,
because one of them may be waiting for the other.
"""

import fcntl
import os
import secrets
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from flashblocks.actors.cluster.ownership import become_owner, read_ancestry, read_owner
from flashblocks.actors.cluster.reaper import identify_process
from flashblocks.actors.cluster.run_directory import RunDirectory, is_locked
from flashblocks.actors.component import real_time as time
from flashblocks.chaos.directory_lock import lock_directory
from flashblocks.chaos.target import DrillError

WAIT_VARIABLE: Final = "FLASHBLOCKS_TURN_WAIT_S"
"""The longest wait for a turn. By default there is no limit, because another job's turn may take hours."""
POLL_S = 0.05
QUIET_WAIT_S = 1.0

_descriptors: dict[Turn, int] = {}


class _Claim(msgspec.Struct, frozen=True):
    """The content of a holder's or a waiter's file."""

    holder: str
    process: str
    ancestry: frozenset[str]
    is_script: bool
    is_held: bool = False

    def is_related_to(self, other: _Claim) -> bool:
        return self.process in other.ancestry or other.process in self.ancestry

    def __str__(self) -> str:
        return f"{self.holder} (pid {self.process.partition(':')[0]})"


class Handover(msgspec.Struct, frozen=True):
    """How a turn began."""

    has_waited: bool = False
    is_shared: bool = False
    """Whether a relative holds the turn too, and may have faults in effect."""
    is_unrecovered: bool = False
    """Whether an earlier holder was killed, or ended before the cluster had recovered from its faults."""


class Turn:
    """One user's claim on a cluster."""

    def __init__(self, directory: RunDirectory) -> None:
        self._directory = directory
        self._owner = read_owner(directory)
        self._path = Path()
        self._lock = threading.RLock()
        self.is_held = False
        self.is_disturbed = False
        """Whether the cluster may have yet to recover from this holder's faults."""

    @property
    def is_needed(self) -> bool:
        """Whether this process lacks the turn. A temporary cluster's owner always has it."""
        return not self.is_held and self._owner != identify_process(os.getpid())

    def take(self, holder: str, say: Callable[[str], None], recover: Callable[[Handover], None]) -> None:
        """Wait for the turn, unless this claim has it.

        Args:
            holder: What waiters are told that they wait for. Empty for a script.
            say: Prints whom this claim waits for.
            recover: Waits until the cluster has recovered from the earlier holders.

        Raises:
            DrillError: If the cluster stops, or the limit in `WAIT_VARIABLE` passes.
        """
        with self._lock:
            if not self.is_needed:
                return
            claim = _Claim(holder or Path(sys.argv[0]).name, become_owner(), read_ancestry(), is_script=not holder)
            try:
                handover, abandoned = self._wait(claim, say)
            except FileNotFoundError:
                raise DrillError(f"the cluster {self._directory.name} has stopped") from None
            finally:
                if not self.is_held:
                    self.release()
            recover(handover)
            for path in abandoned:
                path.unlink(missing_ok=True)

    def release(self) -> None:
        """End the claim. If the cluster `is_disturbed`, the file stays, so that the next holder waits for recovery."""
        if (descriptor := _descriptors.pop(self, None)) is not None:
            if not (self.is_held and self.is_disturbed):
                self._path.unlink(missing_ok=True)
            os.close(descriptor)
        self.is_held = self.is_disturbed = False

    def _wait(self, claim: _Claim, say: Callable[[str], None]) -> tuple[Handover, list[Path]]:
        """Queue up and wait. Return how the turn began, and the files that earlier holders have left."""
        name = self._directory.name
        wait_s_max = float(os.environ.get(WAIT_VARIABLE) or "inf")
        started_at = time.host_monotonic()
        self._directory.turns.mkdir(exist_ok=True)
        with lock_directory(self._directory.turns):
            self._path = self._directory.turns / f"{started_at:020.6f}-{secrets.token_hex(4)}"
            _descriptors[self] = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600)
            fcntl.flock(_descriptors[self], fcntl.LOCK_EX)
            self._write(claim)
        has_waited = False
        said = None
        while True:
            with lock_directory(self._directory.turns):
                others, abandoned = self._read_others()
                is_shared = any(each.is_held and each.is_related_to(claim) for each in others.values())
                blocker = self._find_blocker(claim, others, is_shared=is_shared)
                if blocker is None:
                    self._write(msgspec.structs.replace(claim, is_held=True))
                    self.is_held = True
                    return Handover(has_waited, is_shared, bool(abandoned)), [] if is_shared else abandoned
            has_waited = True
            waited_s = time.host_monotonic() - started_at
            if waited_s > wait_s_max:
                raise DrillError(f"the cluster {name} is in use by {blocker}; try again when that has ended")
            if waited_s > QUIET_WAIT_S and said != str(blocker):
                said = str(blocker)
                say(f"waiting for {blocker}, which is using the cluster {name}")
            time.sleep(POLL_S)

    def _find_blocker(self, claim: _Claim, others: dict[Path, _Claim], *, is_shared: bool) -> _Claim | None:
        """Return a holder or an earlier waiter that goes before `claim`."""
        holders = [each for each in others.values() if each.is_held]
        parents = {self._owner, *(each.process for each in holders)} & claim.ancestry
        # A script that a holder has started may keep its turn until that holder's next command has run.
        blockers = [each for each in holders if not (each.is_script and parents & each.ancestry)]
        if not is_shared:
            blockers += [each for path, each in others.items() if not each.is_held and path < self._path]
        return next((each for each in blockers if not each.is_related_to(claim)), None)

    def _read_others(self) -> tuple[dict[Path, _Claim], list[Path]]:
        """Return the live claims, oldest first, and the files of the holders that are gone."""
        self._path.stat()  # a cluster that was started again has another directory
        others = {}
        abandoned = []
        for path in sorted(set(self._directory.turns.iterdir()) - {self._path}):
            is_live = is_locked(path)  # first, because a holder removes its file before it unlocks it
            with suppress(FileNotFoundError, msgspec.DecodeError):
                claim = msgspec.json.decode(path.read_bytes(), type=_Claim)
                if is_live:
                    others[path] = claim
                elif claim.is_held:
                    abandoned.append(path)
                else:
                    path.unlink()
        return others, abandoned

    def _write(self, claim: _Claim) -> None:
        self._path.write_bytes(msgspec.json.encode(claim))


def _close_inherited_claims() -> None:
    """Keep a forked child, as of `multiprocessing`, from prolonging the turn of a parent that is killed."""
    while _descriptors:
        os.close(_descriptors.popitem()[1])


os.register_at_fork(after_in_child=_close_inherited_claims)
