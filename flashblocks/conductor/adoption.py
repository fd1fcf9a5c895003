"""Commit blocks that exist outside the Raft log: those built without a quorum, and those derived from L1.

They are proposed in order, under the normal rules of the state machine. A block that conflicts with a committed
flashblock is rejected; another node must then lead until the committed head passes that block and it can be replaced.

The first proposal is sent alone, because it is the one that may conflict, and the state machine could accept its
successor on top of another flashblock. The others are pipelined. Once one of those is lost or rejected, the state
machine rejects the rest, so a new attempt continues from the committed state.
"""

from collections import deque
from typing import Final

from flashblocks.conductor.actions import AdoptBlocksAction, FetchBlockAction, ProposeAction, RecordAdoptionAction
from flashblocks.conductor.catch_up import envelope_of
from flashblocks.conductor.context import RequestSlot, StepContext
from flashblocks.conductor.events import AdoptBlocksResultEvent, BlockFetchedEvent, ProposalResultEvent
from flashblocks.conductor.proposals import (
    is_permanent_rejection,
    seal_by_reference_command,
    seal_command,
    seal_with_payload_command,
)
from flashblocks.replicated_state.commands import Accepted, Append, Claim, Command, SealWithPayload
from flashblocks.replicated_state.standalone import StandaloneChain, append_commands_for, seal_command_for
from flashblocks.replicated_state.state import CommittedFlashblocks, SealedBlock
from flashblocks.wire.dialects import is_resumable
from flashblocks.wire.engine import envelope_from_bytes
from flashblocks.wire.sizes import ENTRY_CONTENT_BYTES_MAX

ADOPTED_WITH_FLASHBLOCKS_MAX: Final = 16
"""How many of the newest standalone blocks are committed flashblock by flashblock, for resuming subscribers.

Older blocks are committed as full payloads, unless their first flashblocks are committed or no entry can hold them.
"""
IN_FLIGHT_PROPOSALS_MAX: Final = 256
"""Well below the length of Raft's queue."""
IN_FLIGHT_BYTES_MAX: Final = 1024 * 1024
"""No proposal is added to this many uncommitted bytes, so the last one may exceed the limit."""
ADOPTION_COMMIT_S_MAX: Final = 60.0
"""Long, because a retry would only queue the same bytes behind a slow link. A loss of the quorum ends the wait."""

AdoptionEvent = BlockFetchedEvent | ProposalResultEvent


class BlockAdopter:
    """Adopts one run of blocks at a time. Its methods return the result once no request is in flight, else None."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._fetch: RequestSlot[FetchBlockAction] = RequestSlot(context)
        self._proposals: list[ProposeAction] = []  # in flight
        self._proposals_max = 1
        self._request = AdoptBlocksAction(0, 0, b"")
        self._standalone: StandaloneChain | None = None
        self._commands: deque[Command] = deque()  # the rest of block `_number`
        self._first = self._number = 0
        self._failure: AdoptBlocksResultEvent | None = None

    def start(
        self, request: AdoptBlocksAction, standalone: StandaloneChain | None = None
    ) -> AdoptBlocksResultEvent | None:
        """Begin above the committed head. What `standalone` lacks is fetched, and its open block is committed too."""
        self.abandon()
        self._request = request
        self._standalone = standalone
        self._commands.clear()
        self._proposals_max = 1
        self._failure = None
        self._number = self._context.raft_status.replicated_state.head_number
        self._first = self._number + 1
        return self._continue()

    def abandon(self) -> None:
        """Stop, and ignore the results of the requests in flight."""
        self._fetch.abandon()
        self._proposals.clear()

    def awaits(self, event: AdoptionEvent) -> bool:
        """Return whether the event is the result of a request in flight."""
        return any(event.request is each for each in (self._fetch.request, *self._proposals))

    def on_result(self, event: AdoptionEvent) -> AdoptBlocksResultEvent | None:
        """Continue after an event that it `awaits`."""
        if isinstance(event, ProposalResultEvent):
            self._on_proposal_result(event)
        else:
            self._on_fetched(event)
        return self._continue()

    def _on_proposal_result(self, event: ProposalResultEvent) -> None:
        self._proposals = [each for each in self._proposals if each is not event.request]
        if isinstance(event.outcome, Accepted):
            self._proposals_max = IN_FLIGHT_PROPOSALS_MAX
            return
        command = event.request.command
        assert not isinstance(command, Claim)
        self._fail(command.number, str(event.outcome), permanent=is_permanent_rejection(event.outcome))

    def _on_fetched(self, event: BlockFetchedEvent) -> None:
        self._fetch.complete(event.request)
        number = self._number
        if event.payload is None:
            self._fail(number, "the execution client does not have the block", permanent=True)
            return
        state = self._context.raft_status.replicated_state
        envelope = envelope_from_bytes(event.payload)
        if number == self._request.number and envelope.payload.block_hash != self._request.block_hash:
            self._fail(number, "the execution client's block is not the op-node's head", permanent=False)
        elif (command := seal_command(state, self._request.epoch, self._context.node, envelope)) is None:
            self._fail(number, "the block differs from its committed flashblocks", permanent=True)
        else:
            self._commands.append(command)

    def _continue(self) -> AdoptBlocksResultEvent | None:
        if self._failure is None:
            self._send_requests()
        if self._proposals or self._fetch.in_flight:
            return None
        if self._failure is None and self._first <= self._request.number:
            self._context.emit(RecordAdoptionAction(self._first, self._request.number, None))
        return self._failure or AdoptBlocksResultEvent(self._request, ok=True)

    def _send_requests(self) -> None:
        """Propose commands until the window is full, a block must be fetched, or none is left."""
        room_bytes = IN_FLIGHT_BYTES_MAX - sum(_size_bytes(each.command) for each in self._proposals)
        while room_bytes > 0 and len(self._proposals) < self._proposals_max and not self._fetch.in_flight:
            if self._commands:
                proposal = ProposeAction(self._commands.popleft(), ADOPTION_COMMIT_S_MAX)
                room_bytes -= _size_bytes(proposal.command)
                self._proposals.append(proposal)
                self._context.emit(proposal)
            elif self._number > self._request.number:  # the open block was the last
                return
            else:
                self._number += 1
                self._commands.extend(self._standalone_commands())
                if not self._commands and self._number <= self._request.number:
                    # The standalone head may not have reached the execution client yet.
                    head = (self._request.number, self._request.block_hash) if self._standalone is None else None
                    self._fetch.send(FetchBlockAction(self._number, head))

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
            return [*self._uncommitted_appends(open_block), *seal]
        if (block := standalone.sealed_block(number)) is None:
            return []
        is_recent = number > standalone.state.head_number - ADOPTED_WITH_FLASHBLOCKS_MAX
        is_begun = committed.open_block is not None and committed.open_block.number == number
        if block.fallback or not (is_recent or is_begun):
            whole = seal_with_payload_command(envelope_of(block), *author)
            if block.fallback or len(whole.payload) <= ENTRY_CONTENT_BYTES_MAX:
                return [whole]
        return [*self._uncommitted_appends(block), seal_command_for(block, *author)]

    def _uncommitted_appends(self, block: SealedBlock | CommittedFlashblocks) -> list[Append]:
        open_block = self._context.raft_status.replicated_state.open_block
        committed = set() if open_block is None else {entry.digest for entry in open_block.entries}
        appends = append_commands_for(block, self._request.epoch, self._context.node)
        return [each for each in appends if each.digest not in committed]

    def _fail(self, number: int, error: str, *, permanent: bool) -> None:
        if self._failure is None:  # later failures follow from the first
            self._context.emit(RecordAdoptionAction(number, self._request.number, error))
            self._failure = AdoptBlocksResultEvent(self._request, ok=False, permanent=permanent)


def _size_bytes(command: Command) -> int:
    if isinstance(command, Append):
        return len(command.body) + len(command.traceparent)
    return len(command.payload) if isinstance(command, SealWithPayload) else 0
