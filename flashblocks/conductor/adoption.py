"""Commit blocks that exist outside the Raft log: those built without a quorum, and those derived from L1.

They are proposed in order, under the normal rules of the state machine. A block that conflicts with a committed
flashblock is rejected; another node must then lead until the committed head passes that block and it can be replaced.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from flashblocks.conductor.actions import AdoptBlocksAction, FetchBlockAction, ProposeAction, RecordAdoptionAction
from flashblocks.conductor.catch_up import envelope_of
from flashblocks.conductor.context import RequestSlot, StepContext
from flashblocks.conductor.events import AdoptBlocksResultEvent, BlockFetchedEvent, ProposalResultEvent
from flashblocks.conductor.proposals import (
    COMMIT_S_MAX,
    is_permanent_rejection,
    seal_by_reference_command,
    seal_command,
    seal_with_payload_command,
)
from flashblocks.replicated_state.commands import Accepted, Command
from flashblocks.replicated_state.standalone import StandaloneChain, append_commands_for, seal_command_for
from flashblocks.wire.dialects import is_resumable
from flashblocks.wire.engine import envelope_from_bytes

ADOPTED_WITH_FLASHBLOCKS_MAX: Final = 16
"""How many of the newest standalone blocks are committed flashblock by flashblock, for resuming subscribers.

Older blocks are committed as full payloads, unless their initial flashblocks are already committed.
"""

AdoptionEvent = BlockFetchedEvent | ProposalResultEvent


class BlockAdopter:
    """Adopts one run of blocks at a time, with one request in flight. Its methods return the result, if any."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._slot: RequestSlot[FetchBlockAction | ProposeAction] = RequestSlot(context)
        self._request = AdoptBlocksAction(0, 0, b"")
        self._standalone: StandaloneChain | None = None
        self._commands: deque[Command] = deque()  # the rest of block `_number`
        self._first = self._number = 0

    def start(
        self, request: AdoptBlocksAction, standalone: StandaloneChain | None = None
    ) -> AdoptBlocksResultEvent | None:
        """Begin above the committed head. What `standalone` lacks is fetched, and its open block is committed too."""
        self._request = request
        self._standalone = standalone
        self._commands.clear()
        self._number = self._context.raft_status.replicated_state.head_number
        self._first = self._number + 1
        return self._continue()

    def abandon(self) -> None:
        """Stop after the request in flight."""
        self._slot.abandon()

    def awaits(self, event: AdoptionEvent) -> bool:
        """Return whether the event is the result of the request in flight."""
        return event.request is self._slot.request

    def on_result(self, event: AdoptionEvent) -> AdoptBlocksResultEvent | None:
        """Continue after an event that it `awaits`."""
        self._slot.complete(event.request)
        if isinstance(event, ProposalResultEvent):
            if not isinstance(event.outcome, Accepted):
                return self._fail(str(event.outcome), permanent=is_permanent_rejection(event.outcome))
            return self._continue()
        if event.payload is None:
            return self._fail("the execution client does not have the block", permanent=True)
        state = self._context.raft_status.replicated_state
        envelope = envelope_from_bytes(event.payload)
        if self._number == self._request.number and envelope.payload.block_hash != self._request.block_hash:
            return self._fail("the execution client's block is not the op-node's head", permanent=False)
        command = seal_command(state, self._request.epoch, self._context.node, envelope)
        if command is None:
            return self._fail("the block differs from its committed flashblocks", permanent=True)
        self._commands.append(command)
        return self._continue()

    def _continue(self) -> AdoptBlocksResultEvent | None:
        if not self._commands:
            self._number += 1
            self._commands.extend(self._standalone_commands())
        if self._commands:
            self._slot.send(ProposeAction(self._commands.popleft(), COMMIT_S_MAX))
        elif self._number <= self._request.number:
            self._slot.send(FetchBlockAction(self._number))
        else:
            if self._first <= self._request.number:
                self._context.emit(RecordAdoptionAction(self._first, self._request.number, None))
            return AdoptBlocksResultEvent(self._request, ok=True)
        return None

    def _standalone_commands(self) -> list[Command]:
        """Return the commands that commit the next block, or none if the standalone state does not have it."""
        standalone, number = self._standalone, self._number
        author = self._request.epoch, self._context.node
        committed = self._context.raft_status.replicated_state
        if standalone is None:
            return []
        if (open_block := standalone.state.open_block) is not None and open_block.number == number:
            # A rewind has ended every build that began before it, so no sequencer would continue this block.
            is_rewound = bool(committed.rewinds) and committed.rewinds[-1].epoch > standalone.state.epoch
            must_seal = is_rewound and is_resumable(open_block.block_hash)
            seal = [seal_by_reference_command(open_block, *author)] if must_seal else []
            return [*append_commands_for(open_block, *author), *seal]
        if (block := standalone.sealed_block(number)) is None:
            return []
        is_recent = number > standalone.state.head_number - ADOPTED_WITH_FLASHBLOCKS_MAX
        if block.fallback or not (is_recent or committed.open_block is not None):
            return [seal_with_payload_command(envelope_of(block), *author)]
        return [*append_commands_for(block, *author), seal_command_for(block, *author)]

    def _fail(self, error: str, *, permanent: bool) -> AdoptBlocksResultEvent:
        self._context.emit(RecordAdoptionAction(self._number, self._request.number, error))
        return AdoptBlocksResultEvent(self._request, ok=False, permanent=permanent)
