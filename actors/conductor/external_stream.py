"""Commits the flashblocks of a rollup-boost that streams plain JSON, as upstream's does."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from flashblocks.actors.conductor.state_selector import StateSelector
from flashblocks.actors.conductor.stream import StreamOutput
from flashblocks.conductor.core import ConductorCore
from flashblocks.conductor.external_build import PartialBlock, extend, next_frame, repeats_open_block
from flashblocks.conductor.flashblock_router import APPEND_S_MAX
from flashblocks.conductor.proposals import append_command
from flashblocks.replicated_state.commands import ProposalOutcome
from flashblocks.tracing.logs import Logger
from flashblocks.wire.engine import ExecutionPayload
from flashblocks.wire.external_stream import ExternalStreamDecoder
from flashblocks.wire.frames import FlashblockFrame
from flashblocks.wire.hexadecimal import WireError

TAIL_S_MAX: Final = 0.05
"""How long a payload waits for its last flashblocks, which travel on another connection."""


class ExternalStream:
    """Proposes a leader's flashblocks one at a time, each fitted to the open block as it is by then.

    A flashblock that is not committed is not retried, because the next one includes its transactions.

    Attributes:
        lock: Held from reading the open block until the proposal that depends on it has an outcome.
    """

    def __init__(self, core: ConductorCore, state_selector: StateSelector, output: StreamOutput, log: Logger) -> None:
        self.lock = asyncio.Lock()
        self._core = core
        self._state_selector = state_selector
        self._output = output
        self._log = log
        self._decoder = ExternalStreamDecoder()
        self._block: PartialBlock | None = None
        self._block_epoch: int | None = None
        """The epoch in which this node led when the build began. A build from before a failover or rewind is stale."""
        self._queue = asyncio.Queue[tuple[int, PartialBlock]]()
        self._received = asyncio.Event()

    def on_message(self, message: str | bytes) -> None:
        """Queue a message from rollup-boost, unless this node does not lead."""
        epoch = self._core.epoch
        if epoch is None or not message:
            return
        try:
            flashblock = self._decoder.read(message).flashblock
        except WireError as error:
            self._log.warning("rollup-boost sent a message that is not a flashblock", error=str(error))
            return
        if flashblock.index == 0:
            self._block_epoch = epoch
        self._block = extend(self._block, flashblock) if epoch == self._block_epoch else None
        if self._block is not None:
            self._queue.put_nowait((epoch, self._block))
            self._received.set()

    async def run(self) -> None:
        """Commit the queued flashblocks until cancelled."""
        while True:
            epoch, block = await self._queue.get()
            async with self.lock:
                state = self._state_selector.replicated_state
                is_wanted = epoch == self._core.sealing_epoch and not repeats_open_block(state, block)
                if is_wanted and (frame := next_frame(state, block)) is not None:
                    await self.append(epoch, frame)
            self._queue.task_done()

    async def append(self, epoch: int, frame: FlashblockFrame) -> ProposalOutcome:
        """Propose a flashblock. The caller holds `lock`."""
        self._output.on_proposing(frame)
        command = append_command(epoch, self._core.context.node, frame)
        outcome = await self._state_selector.propose(command, APPEND_S_MAX)
        self._output.on_proposal_result(frame, outcome)
        return outcome

    async def wait_for_tail(self, payload: ExecutionPayload) -> None:
        """Wait briefly until the stream has caught up with a payload, and then until what it brought is committed."""
        with suppress(TimeoutError):
            async with asyncio.timeout(TAIL_S_MAX):
                while not self._has_streamed(payload):
                    self._received.clear()
                    await self._received.wait()
        await self._queue.join()

    def _has_streamed(self, payload: ExecutionPayload) -> bool:
        block = self._block
        if block is None or block.base.parent_hash != payload.parent_hash:
            return False
        return len(block.diff.transactions) + (block.diff.post_exec_tx is not None) >= len(payload.transactions)
