"""What one execution client found when it executed a flashblock, for another of the same group to go on from.

One judge per group executes everything by itself. Whoever else runs code takes over who signed and what long code did,
and has the same roots and the same hash only if it was true. A builder takes over all of it, as long as another one
builds: it writes what has changed into its state when the block is done, or when it is to go on with it. That gives the
root that the header tells, or everything is executed after all.
"""

from collections.abc import Mapping, Sequence

import msgspec

from flashblocks.execution.errors import ExecutionError
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.transaction import Transaction, set_trusted_sender
from flashblocks.execution.state.world import StateDiff
from flashblocks.wire.flashblock import Flashblock

SHARED_RUN_GAS_MIN = 500_000  # what takes less is executed as quickly as it is told
SHARED_RUNS_BYTES_MAX = 1 << 20  # of one flashblock's together


class FlashblockOutcome(msgspec.Struct, frozen=True, array_like=True):
    """What a flashblock made of the block."""

    header: bytes  # of the block so far, RLP
    changes: StateDiff  # since the flashblock before
    receipts: tuple[bytes, ...]  # of its own transactions, packed


class ExecutionResult(msgspec.Struct, frozen=True, array_like=True):
    """Of a flashblock's transactions, in their order: who signed each, and what the code of long ones did.

    With the `outcome` nothing need be run at all.
    """

    senders: tuple[bytes, ...] = ()
    runs: dict[int, bytes] = {}  # by place: `OpenBlock.ran`
    outcome: FlashblockOutcome | None = None

    @staticmethod
    def from_transactions(transactions: Sequence[Transaction], runs: dict[int, bytes]) -> "ExecutionResult":
        """What executing these transactions gave."""
        return ExecutionResult(tuple([tx.sender for tx in transactions]), runs)

    def assign_senders(self, transactions: Sequence[Transaction]) -> None:
        """Take its word for who signed."""
        for tx, sender in zip(transactions, self.senders, strict=False):
            set_trusted_sender(tx, sender)

    def has_outcome_for(self, flashblock: Flashblock) -> bool:
        """Whether it has the outcome of just this flashblock."""
        outcome = self.outcome
        return (
            outcome is not None
            and len(self.senders) == len(outcome.receipts) == len(flashblock.diff.transactions)
            and keccak256(outcome.header) == flashblock.diff.block_hash
        )

    def to_bytes(self) -> bytes:
        """The form on the wire (MessagePack)."""
        return msgspec.msgpack.encode(self)

    @staticmethod
    def from_bytes(encoded: bytes) -> "ExecutionResult":
        """Read `to_bytes`; raises ExecutionError for anything else."""
        try:
            found = msgspec.msgpack.decode(encoded, type=ExecutionResult)
        except msgspec.DecodeError as error:
            raise ExecutionError(f"what was found: {error}") from error
        if any(len(sender) != 20 for sender in found.senders):
            raise ExecutionError("what was found: an address of another length")
        return found


EMPTY_RESULT = ExecutionResult()


def should_share_run(gas_used: int, run: bytes, shared: Mapping[int, bytes]) -> bool:
    """Whether somebody else had better not run this code again, and there is room for it beside what is `told`."""
    return gas_used >= SHARED_RUN_GAS_MIN and len(run) + sum(map(len, shared.values())) <= SHARED_RUNS_BYTES_MAX
