"""The result of executing a flashblock, shared with other clients of the same group to save them work.

One validator per group executes everything itself. Other clients that execute reuse its senders and its long EVM runs,
and reach the same roots and hash only if those were correct. A builder that is following another builder reuses the
full outcome: it applies the state diff when the block is complete, or when it has to continue the block. If that does
not give the header's state root, it executes everything after all.
"""

from collections.abc import Mapping, Sequence

import msgspec

from flashblocks.execution.errors import ExecutionError
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.transaction import Transaction, set_trusted_sender
from flashblocks.execution.state.world import StateDiff
from flashblocks.wire.flashblock import Flashblock

SHARED_RUN_GAS_MIN = 500_000  # a smaller run is executed as quickly as it is transferred
SHARED_RUNS_BYTES_MAX = 1 << 20  # total per flashblock


class FlashblockOutcome(msgspec.Struct, frozen=True, array_like=True):
    """The complete effect of one flashblock on its block."""

    header: bytes  # RLP of the block's header so far
    changes: StateDiff  # since the previous flashblock
    receipts: tuple[bytes, ...]  # packed receipts of this flashblock's transactions
    previous_hash: bytes  # of the block before this flashblock, or of its parent


class ExecutionResult(msgspec.Struct, frozen=True, array_like=True):
    """The senders of a flashblock's transactions, in order, and the recorded EVM runs of the long ones.

    If `outcome` is set, the receiver does not have to execute anything.
    """

    senders: tuple[bytes, ...] = ()
    runs: dict[int, bytes] = {}  # transaction index → encoded EVM run, as recorded by `OpenBlock`
    outcome: FlashblockOutcome | None = None

    @staticmethod
    def from_transactions(transactions: Sequence[Transaction], runs: dict[int, bytes]) -> ExecutionResult:
        """Create the result for these executed transactions."""
        return ExecutionResult(tuple([tx.sender for tx in transactions]), runs)

    def assign_senders(self, transactions: Sequence[Transaction]) -> None:
        """Set the transactions' senders from this result, without checking signatures."""
        for tx, sender in zip(transactions, self.senders, strict=False):
            set_trusted_sender(tx, sender)

    def has_outcome_for(self, flashblock: Flashblock) -> bool:
        """Return whether this result carries the outcome of exactly this flashblock."""
        outcome = self.outcome
        return (
            outcome is not None
            and len(self.senders) == len(outcome.receipts) == len(flashblock.diff.transactions)
            and keccak256(outcome.header) == flashblock.diff.block_hash
        )

    def for_empty_successor(self) -> ExecutionResult:
        """Return the result of an empty flashblock that follows this one, which must have an outcome."""
        assert self.outcome is not None
        header, root = self.outcome.header, self.outcome.changes.root
        return ExecutionResult(outcome=FlashblockOutcome(header, StateDiff(root, root, (), {}), (), keccak256(header)))

    def to_bytes(self) -> bytes:
        """Encode this result as MessagePack."""
        return msgspec.msgpack.encode(self)

    @staticmethod
    def from_bytes(encoded: bytes) -> ExecutionResult:
        """Decode the output of `to_bytes`. Raises ExecutionError if the input is malformed."""
        try:
            found = msgspec.msgpack.decode(encoded, type=ExecutionResult)
        except msgspec.DecodeError as error:
            raise ExecutionError(f"malformed execution result: {error}") from error
        if any(len(sender) != 20 for sender in found.senders):
            raise ExecutionError("malformed execution result: a sender is not 20 bytes long")
        return found


EMPTY_RESULT = ExecutionResult()


def should_share_run(gas_used: int, run: bytes, shared: Mapping[int, bytes]) -> bool:
    """Return whether an EVM run is expensive enough to share and fits next to the runs already `shared`."""
    return gas_used >= SHARED_RUN_GAS_MIN and len(run) + sum(map(len, shared.values())) <= SHARED_RUNS_BYTES_MAX
