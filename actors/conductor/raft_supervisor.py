"""Recovery from a damaged Raft journal or a full disk.

A damaged journal is quarantined and rebuilt from the peers. A full disk stops the Raft node, so another group leads and
this one does not sequence. The supervisor logs the problem, waits for free space and restarts the node in the same
process. Exiting would not help: Ray would keep restarting the process on the same full disk.
"""

import asyncio
import os
import time
from pathlib import Path

from flashblocks.raft.journal import JournalDamaged, is_disk_full, quarantine_journal
from flashblocks.raft.node import RaftNode
from flashblocks.tracing.logs import Logger
from flashblocks.wire.durable import make_directory

DISK_POLL_S = 0.5
LOG_REPEAT_S = 60.0
QUARANTINES_MAX = 2
"""One for the vote, and one for the log with its snapshot."""


class RaftStopped(RuntimeError):
    """The Raft node has stopped for a reason that only a restart of the process can remedy."""


class RaftSupervisor:
    """Start the Raft node, and restart it after a full disk once `required_free_bytes` are free."""

    def __init__(self, raft: RaftNode, directory: Path, required_free_bytes: int, log: Logger) -> None:
        self.raft = raft
        self._directory = directory
        self._required_free_bytes = required_free_bytes
        self._log = log
        self._stopped = asyncio.Event()

    async def open(self) -> None:
        """Start the Raft node. On a full disk it stays stopped until `supervise` finds free space."""
        make_directory(self._directory)
        try:
            await self._open()
        except Exception as error:
            if not is_disk_full(error):
                raise
            self._stopped.set()

    async def _open(self) -> None:
        for _ in range(QUARANTINES_MAX):
            try:
                return await self.raft.start()
            except JournalDamaged as error:
                aside = quarantine_journal(self._directory, error.log_end)
                self._log.error("journal damaged, rejoining from the peers", error=str(error), kept=str(aside))
        await self.raft.start()

    async def supervise(self) -> None:
        """Restart the Raft node whenever it stops on a full disk, as soon as there is space.

        Raises:
            RaftStopped: If the node stops for any other reason.
        """
        while True:
            await self._stopped.wait()
            self._stopped.clear()
            if self.raft.fault is not None and not self.raft.disk_full:
                raise RaftStopped(f"raft node stopped: {self.raft.fault}")
            await self.raft.close()
            await self._wait_for_disk_space()
            await self.open()

    async def _wait_for_disk_space(self) -> None:
        started_at = time.monotonic()
        logged_at = -LOG_REPEAT_S
        while (free := self._free_bytes()) < self._required_free_bytes:
            if time.monotonic() - logged_at >= LOG_REPEAT_S:
                logged_at = time.monotonic()
                self._log.error(
                    f"disk full: free some space at {self._directory}; until then Raft is stopped and this node "
                    "cannot lead",
                    free_bytes=free,
                    needed_bytes=self._required_free_bytes,
                )
            await asyncio.sleep(DISK_POLL_S)
        await asyncio.sleep(DISK_POLL_S)  # avoids a busy loop if the disk fills up again immediately
        self._log.info("disk space available; restarting Raft", after_s=round(time.monotonic() - started_at, 1))

    def _free_bytes(self) -> int:
        space = os.statvfs(self._directory)
        return space.f_bavail * space.f_frsize

    def on_fault(self, fault: str) -> None:
        """Log why the Raft node stopped, and wake `supervise`."""
        self._log.error("raft node stopped", fault=fault)
        self._stopped.set()
