"""Disaster recovery: commit the blocks that were built without a quorum once a quorum is back."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable

from flashblocks.actors.links.jsonrpc.payload_backfill import PayloadBackfill
from flashblocks.conductor.actions import AdoptBlocksAction
from flashblocks.conductor.catch_up import envelope_of
from flashblocks.conductor.events import AdoptBlocksResultEvent
from flashblocks.conductor.proposals import (
    COMMIT_S_MAX,
    is_permanent_rejection,
    seal_command,
    seal_with_payload_command,
)
from flashblocks.raft.node import RaftNode
from flashblocks.replicated_state.commands import Accepted, Command
from flashblocks.replicated_state.standalone import StandaloneStateMachine, append_commands_for, seal_command_for
from flashblocks.tracing.logs import Logger
from flashblocks.wire.engine import Envelope

ADOPTED_BLOCKS_MAX = 4096
READMITTED_WITH_FLASHBLOCKS_MAX = 16
"""How many of the newest standalone blocks are committed flashblock by flashblock, for resuming subscribers.

Older blocks are committed as full payloads, except the first, whose initial flashblocks are already committed.
"""


async def readmission_commands(
    standalone: StandaloneStateMachine,
    first: int,
    epoch: int,
    node: str,
    fetch: Callable[[int], Awaitable[Envelope | None]],
) -> AsyncIterator[tuple[int, Command | None]]:
    """Yield the commands that commit a standalone chain from block `first` onward, in order.

    Args:
        fetch: Fetches a block from the execution client if the standalone state no longer retains it.

    Yields:
        The block number and the command; the command is None if the block is not available.
    """
    last = standalone.state.head_number
    for number in range(first, last + 1):
        block = standalone.sealed_block(number)
        in_full = number == standalone.base_number + 1 or number > last - READMITTED_WITH_FLASHBLOCKS_MAX
        if block is not None and not block.fallback and in_full:
            for command in append_commands_for(block, epoch, node):
                yield number, command
            yield number, seal_command_for(block, epoch, node)
            continue
        envelope = await fetch(number) if block is None else envelope_of(block)
        yield number, None if envelope is None else seal_with_payload_command(envelope, epoch, node)
    if standalone.state.open_block is not None:
        for command in append_commands_for(standalone.state.open_block, epoch, node):
            yield command.number, command


class BlockAdopter:
    """Commit blocks that the local execution client has beyond the committed head.

    Such blocks exist only after an operator overrode the leader while there was no quorum. Once this node leads again,
    they are committed in order under the normal state machine rules. A block that conflicts with a committed flashblock
    is rejected; another node must then lead until the committed head passes that block and it can be replaced.
    """

    def __init__(self, raft: RaftNode, node: str, blocks: PayloadBackfill, log: Logger) -> None:
        self._raft = raft
        self._node = node
        self._blocks = blocks
        self._log = log

    async def adopt(self, request: AdoptBlocksAction) -> AdoptBlocksResultEvent:
        """Seal all blocks up to the requested one in this node's epoch."""
        first = self._raft.replicated_state.head_number + 1
        for number in range(first, min(request.number, first + ADOPTED_BLOCKS_MAX - 1) + 1):
            envelope = await self._blocks.fetch(number)
            command = (
                None
                if envelope is None
                else seal_command(self._raft.replicated_state, request.epoch, self._node, envelope)
            )
            outcome = None if command is None else await self._raft.propose(command, COMMIT_S_MAX)
            if not isinstance(outcome, Accepted):
                self._log.error(
                    "failed to adopt a block ahead of the committed head", block=number, outcome=str(outcome)
                )
                return AdoptBlocksResultEvent(
                    request, ok=False, permanent=outcome is None or is_permanent_rejection(outcome)
                )
        self._log.error("adopted blocks built without a quorum", first=first, last=request.number, epoch=request.epoch)
        return AdoptBlocksResultEvent(request, ok=True)

    async def fetch(self, number: int) -> Envelope | None:
        """Fetch a block from the local execution client; None if it is not available."""
        return await self._blocks.fetch(number)

    async def close(self) -> None:
        """Close the connections."""
        await self._blocks.close()
