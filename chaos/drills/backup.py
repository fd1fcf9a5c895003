"""The drills of `flashblocks backup`: take one under load, restore it, and compare it with the running chain."""

import asyncio
import tempfile
from pathlib import Path
from secrets import token_hex

import orjson

from flashblocks.actors.cluster.undo import Undo, remove_paths
from flashblocks.actors.operations.backup import STORE_DIRECTORY
from flashblocks.actors.operations.restore import restore
from flashblocks.chaos.drills.commands import OperationFault
from flashblocks.chaos.drills.definition import Drill
from flashblocks.chaos.expectation import StreamExpectation
from flashblocks.chaos.faults.process import RESTORED_S_MAX
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.target import DrillError, DrillTarget
from flashblocks.execution.chain.store import StoreError
from flashblocks.execution.chain.verification import verify_store
from flashblocks.wire.hexadecimal import data


class Backup(OperationFault):
    """Take a backup into a temporary directory. It must hold every block that was sealed before it began."""

    def __init__(self, target: DrillTarget, kill_leader_at: str = "") -> None:
        self._directory = Path(tempfile.gettempdir(), f"flashblocks-backup-{token_hex(8)}")
        super().__init__(target, ["backup", str(self._directory / "backup"), "--json"], kill_leader_at)
        self._sealed = 0
        self._removal = Undo()

    async def prepare(self) -> None:
        """Create the directory, and note the last sealed block."""
        self._removal.arm(remove_paths, [str(self._directory)])
        self._directory.mkdir(mode=0o700)
        self._sealed = await self._target.head(await self._leader_url()) or 0

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Restore the backup. Raises DrillError unless it is a recent part of the running chain."""
        events = await super().recovered(run)
        data_dir = self._directory / "restored"
        await asyncio.to_thread(restore, Path(orjson.loads(self.output)["path"]), data_dir, None, lambda line: None)
        try:
            head = (await asyncio.to_thread(verify_store, data_dir / STORE_DIRECTORY, lambda *_: None)).head
        except StoreError as error:
            raise DrillError(f"the restored chain is damaged: {error}") from None
        (running,) = await self._target.read_blocks("the leader", await self._leader_url(), head.number, head.number)
        if head.number < self._sealed or running.block_hash != data(head.hash):
            raise DrillError(
                f"the restored chain ends with block {head.number} {data(head.hash)}; the running chain has "
                f"{running.block_hash} there, and had sealed block {self._sealed} before the backup"
            )
        return events

    def abandon(self) -> None:
        """Interrupt the command if it is still running, and delete the files."""
        super().abandon()
        self._removal.run()

    async def _leader_url(self) -> str:
        leader, _ = await self._target.wait_for_leader(RESTORED_S_MAX)
        return leader.actors["fallback-el"].rpc


def backup_drills() -> list[Drill]:
    """Return the drills of `flashblocks backup` and `flashblocks restore`."""
    return [
        Drill(
            name="backup",
            title="take a backup and restore it; it must hold every block that was sealed before",
            row="operation: backup and restore",
            fault=lambda context: Backup(context.target),
            expect=StreamExpectation.UNAFFECTED,
        ),
        Drill(
            name="backup-leader-killed",
            title="SIGKILL the leader's conductor during a backup, which must still finish",
            row="operation: backup and restore",
            fault=lambda context: Backup(context.target, kill_leader_at="copying from"),
            expect=StreamExpectation.UNAFFECTED,
        ),
    ]
