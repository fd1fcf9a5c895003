"""A copy of the ledger that goes on without a majority, because an operator said so.

It begins with everything in this node's log, committed or not: what a leader streamed just before it died with the
majority may be here without anybody being left to say that it was committed. It goes on under the ledger's own rules
and in the newest epoch of that log, so every later leader's claim fences it. Pure, like the ledger.
"""

from __future__ import annotations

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
    Rewind,
    Seal,
    SnapshotRestored,
    StateChange,
)
from flashblocks.replicated_state.state import OpenBlock, ReplicatedState, SealedBlock, snapshot_parts
from flashblocks.replicated_state.state_machine import ApplyResult, StateMachine

EPOCH_FIRST: Final = 1
"""The epoch of a cluster in which nobody ever led."""


class StandaloneStateMachine:
    """`view` is what this node knows to be committed, `log` the commands that its log has after that."""

    def __init__(self, state: ReplicatedState, log: Iterable[Command], node: str) -> None:
        log = list(log)
        self.epoch = max([state.epoch, EPOCH_FIRST, *(one.epoch for one in log if isinstance(one, Claim | Rewind))])
        self.node = node
        self.base_number = state.head_number
        """The newest block that a majority is known to have sealed."""
        self._first_block: SealedBlock | None = None
        self._state_machine = StateMachine(state.head_number, state.head_hash)
        owned = msgspec.structs.replace(state, epoch=self.epoch, owner=node)
        self._state_machine.restore(b"".join(snapshot_parts(owned)))
        for command in log:
            self.apply(command)

    @property
    def state(self) -> ReplicatedState:
        """The state; it continues the committed one."""
        return self._state_machine.state

    def apply(self, command: Command) -> ApplyResult:
        """Carry out a command in this ledger's epoch, whatever the command's own was; a claim changes nothing."""
        if isinstance(command, Claim):
            return Accepted(duplicate=True), ()
        command = msgspec.structs.replace(command, epoch=self.epoch, node=self.node)
        if isinstance(command, Rewind):  # of a majority, at the end of this node's log
            self.base_number = min(self.base_number, command.number)
            return self._state_machine.apply_rewind(command)
        outcome = self._state_machine.apply(command)
        if self._first_block is None and self.state.head_number > self.base_number:
            self._first_block = self.state.sealed_block(self.base_number + 1)
        return outcome

    def reset_to_block(self, number: int, block_hash: bytes) -> None:
        """Go on upon a block that this ledger does not have: the execution client alone has it."""
        self._state_machine = StateMachine(number, block_hash)
        self._state_machine.apply(Claim(self.epoch, self.node))

    def sealed_block(self, number: int) -> SealedBlock | None:
        """A block sealed here, if it is still kept. The first one is: it continues what a majority began."""
        return (
            self._first_block
            if self._first_block is not None and number == self._first_block.number
            else self.state.sealed_block(number)
        )

    def is_consistent_with(self, change: StateChange) -> bool:
        """Whether what a majority did is part of what is here, so that nothing here is contradicted by it."""
        if change.epoch > self.epoch:
            return False
        if isinstance(change, EpochClaimed | ChainRewound):
            return True  # an older leadership, whose claim was in this log
        if change.number <= self.base_number:
            return True
        block = self.sealed_block(change.number)
        if isinstance(change, BlockSealed | SnapshotRestored):
            return block is not None and block.block_hash == change.block_hash
        entries = block.entries if block is not None else ()
        if self.state.open_block is not None and self.state.open_block.number == change.number:
            entries = self.state.open_block.entries
        return change.index < len(entries) and entries[change.index].digest == change.digest


def append_commands_for(block: SealedBlock | OpenBlock, epoch: int, node: str) -> list[Append]:
    """The flashblocks of a block as commands of another epoch and owner."""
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
    """The seal of a block of flashblocks as a command of another epoch and owner."""
    assert block.payload_id is not None, "a block without flashblocks has no payload id"
    return Seal(
        epoch=epoch,
        node=node,
        number=block.number,
        payload_id=block.payload_id,
        last_index=len(block.entries) - 1,
        block_hash=block.block_hash,
    )
