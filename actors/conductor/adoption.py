"""What went on without a majority, after a disaster: taken into the ledger once there is a majority again."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from flashblocks.actors.links.jsonrpc.execution_peers import PayloadBackfill
from flashblocks.conductor.catch_up import envelope_of
from flashblocks.conductor.events import AdoptBlocksAction, AdoptBlocksResultEvent
from flashblocks.conductor.proposals import (
    COMMIT_S_MAX,
    is_permanent_rejection,
    seal_command,
    seal_with_payload_command,
)
from flashblocks.raft.node import RaftNode
from flashblocks.replicated_state.commands import Accepted, Command
from flashblocks.replicated_state.standalone import StandaloneStateMachine, append_commands_for, seal_command_for
from flashblocks.wire.engine import Envelope

ADOPTED_BLOCKS_MAX = 4096
READMITTED_WITH_FLASHBLOCKS_MAX = 16
"""How many of the newest blocks made alone are committed flashblock by flashblock, for listeners that come back; the
older ones whole, but for the first one, whose beginning is committed already."""


async def readmission_commands(
    standalone: StandaloneStateMachine,
    first: int,
    epoch: int,
    node: str,
    fetch: Callable[[int], Awaitable[Envelope | None]],
) -> AsyncIterator[tuple[int, Command | None]]:
    """What a majority has to commit to have the chain of a ledger that went on alone, from block `first` on.

    Block number and command, in order; None where a block is kept nowhere. `fetch` has the blocks of the execution
    client, for those that the ledger's window has lost.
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
    """Takes blocks into the ledger that the own execution client has beyond it.

    They can only be there because an operator overrode the leader while there was no majority. Once this node leads
    again they become the chain, in order, each under the ledger's own rules. A block that contradicts a committed
    flashblock is refused: then somebody else has to lead, until the ledger is beyond it and it can be replaced.
    """

    def __init__(self, raft: RaftNode, node: str, blocks: PayloadBackfill, log: Any) -> None:
        self._raft, self._node, self._blocks, self._log = raft, node, blocks, log

    async def adopt(self, request: AdoptBlocksAction) -> AdoptBlocksResultEvent:
        """Seal everything up to that block under our epoch."""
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
                self._log.error("a block beyond the ledger is not adopted", block=number, outcome=str(outcome))
                return AdoptBlocksResultEvent(
                    request, ok=False, permanent=outcome is None or is_permanent_rejection(outcome)
                )
        self._log.error(
            "blocks made without a majority are adopted", first=first, last=request.number, epoch=request.epoch
        )
        return AdoptBlocksResultEvent(request, ok=True)

    async def fetch(self, number: int) -> Envelope | None:
        """A block of the own execution client."""
        return await self._blocks.fetch(number)

    async def hash_at(self, number: int) -> bytes | None:
        """The hash of the own execution client's block of that height, or None."""
        envelope = await self._blocks.fetch(number)
        return None if envelope is None else envelope.payload.block_hash

    async def close(self) -> None:
        """Close the connections."""
        await self._blocks.close()
