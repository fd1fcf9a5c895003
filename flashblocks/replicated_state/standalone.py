"""A copy of the state machine that continues without a quorum, under an operator's leader override.

The copy starts from every entry in this node's Raft log, committed or not: a flashblock that the leader published just
before the quorum was lost may be in the log with no node left to confirm that it was committed. It applies the normal
state machine rules and uses the newest leader epoch in that log, so any later leader's claim fences it. Like the state
machine, it does no I/O.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from flashblocks.replicated_state.commands import (
    Accepted,
    Append,
    BlockSealed,
    ChainRewound,
    Claim,
    Command,
    EpochClaimed,
    Seal,
    SnapshotRestored,
    StateChange,
)
from flashblocks.replicated_state.state import CommittedFlashblocks, ReplicatedState, SealedBlock
from flashblocks.replicated_state.state_machine import ApplyResult, StateMachine

EPOCH_FIRST: Final = 1
"""The leader epoch used when the cluster has never had a leader."""


class StandaloneChain(msgspec.Struct, frozen=True):
    """What a standalone state machine has built so far on block `base_number`, which a quorum has sealed."""

    state: ReplicatedState
    base_number: int
    first_block: SealedBlock | None
    claimant: str = ""
    """The node that began the state's epoch according to this node's log. A quorum may not have seen that entry."""
    committed_head: tuple[int, bytes] | None = None
    """The number and hash of the newest block of this chain that a quorum is known to have sealed."""

    def sealed_block(self, number: int) -> SealedBlock | None:
        """Return a sealed block, or None if it was evicted.

        The first standalone block is never evicted, because it completes a block that the quorum started.
        """
        return (
            self.first_block
            if self.first_block is not None and number == self.first_block.number
            else self.state.sealed_block(number)
        )

    def is_consistent_with(self, change: StateChange) -> bool:
        """Return whether a change committed by a quorum is contained in the standalone state."""
        if change.epoch > self.state.epoch:
            return False
        if isinstance(change, EpochClaimed | ChainRewound):
            return change.epoch < self.state.epoch or change.node == self.claimant
        if change.number <= self.base_number or any(change.epoch < each.epoch for each in self.state.rewinds):
            return True  # a later rewind in this node's log has kept or discarded it
        block = self.sealed_block(change.number)
        if isinstance(change, BlockSealed | SnapshotRestored):
            return block is not None and block.block_hash == change.block_hash
        entries = block.entries if block is not None else ()
        if self.state.open_block is not None and self.state.open_block.number == change.number:
            entries = self.state.open_block.entries
        return change.index < len(entries) and entries[change.index].digest == change.digest


class StandaloneStateMachine:
    """The state machine of a conductor that leads without a quorum.

    Args:
        state: The state that this node knows to be committed.
        log: The commands that follow that state in this node's Raft log.
        node: This node's name.
        genesis: The number and hash of the block that a rewind may always name.
    """

    def __init__(
        self, state: ReplicatedState, log: Iterable[Command], node: str, genesis: tuple[int, bytes] | None = None
    ) -> None:
        self.node = node
        self.base_number = state.head_number
        """Number of the newest block known to be sealed by a quorum."""
        self._committed_head = state.head
        self._first_block: SealedBlock | None = None
        self._state_machine = StateMachine(*(genesis or state.head))
        self._state_machine.continue_from(state)
        for command in log:  # unchanged, so that each has the result that it would have with a quorum
            self._apply(command)
        self._claimant = self.state.owner
        self.epoch = max(self.state.epoch, EPOCH_FIRST)
        owned = msgspec.structs.replace(self.state, epoch=self.epoch, owner=node)
        self._state_machine.continue_from(owned)

    @property
    def state(self) -> ReplicatedState:
        """The current state, which extends the committed state."""
        return self._state_machine.state

    @property
    def chain(self) -> StandaloneChain:
        """The blocks that a quorum has yet to commit (immutable)."""
        return StandaloneChain(self.state, self.base_number, self._first_block, self._claimant, self._committed_head)

    def apply(self, command: Command) -> ApplyResult:
        """Apply a command under this machine's epoch and node instead of its own. Claims are ignored."""
        if isinstance(command, Claim):
            return Accepted(duplicate=True), ()
        return self._apply(msgspec.structs.replace(command, epoch=self.epoch, node=self.node))

    def _apply(self, command: Command) -> ApplyResult:
        outcome = self._state_machine.apply(command)
        self._committed_head = min(self._committed_head, self.state.head)
        if self.state.head_number <= self.base_number:  # a rewind may have discarded the first block, or the base
            self.base_number = self.state.head_number
            self._first_block = None
        if self._first_block is None and self.state.head_number > self.base_number:
            self._first_block = self.state.sealed_block(self.base_number + 1)
        return outcome

    def reset_to_block(self, number: int, block_hash: bytes) -> None:
        """Continue from a block that only the execution client has, discarding the current state."""
        self._state_machine = StateMachine(number, block_hash)
        self._state_machine.apply(Claim(self.epoch, self.node))


def append_commands_for(block: SealedBlock | CommittedFlashblocks, epoch: int, node: str) -> list[Append]:
    """Return the commands that append a block's flashblocks under the given epoch and node."""
    assert block.payload_id is not None, "a block without flashblocks has no payload id"
    payload_id = block.payload_id
    return [
        Append(
            epoch=epoch,
            node=node,
            payload_id=payload_id,
            number=block.number,
            index=entry.index,
            parent_hash=block.parent_hash,
            block_hash=entry.block_hash,
            digest=entry.digest,
            body=entry.body,
            traceparent=entry.traceparent,
        )
        for entry in block.entries
    ]


def seal_command_for(block: SealedBlock, epoch: int, node: str) -> Seal:
    """Return the command that seals a block of flashblocks under the given epoch and node."""
    assert block.payload_id is not None, "a block without flashblocks has no payload id"
    return Seal(
        epoch=epoch,
        node=node,
        number=block.number,
        payload_id=block.payload_id,
        last_index=len(block.entries) - 1,
        block_hash=block.block_hash,
    )
