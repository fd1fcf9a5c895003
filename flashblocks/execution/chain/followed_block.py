"""One followed block: its flashblocks, and the valid block prefix that ends with each of them.

A flashblock is either executed locally or accepted with the validator's shared outcome. Shared outcomes are applied to
the state lazily, all at once, when the state is first needed. For most blocks that happens once, when they are
complete.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import chain

from flashblocks.execution.block.open_block import BuiltBlock, OpenBlock
from flashblocks.execution.chain.block import ChainBlock, EncodedBody
from flashblocks.execution.chain.execution_result import ExecutionResult, FlashblockOutcome
from flashblocks.execution.errors import ExecutionError
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.primitives.receipt import log_addresses, pack_receipt
from flashblocks.execution.primitives.transaction import Transaction, decode_transaction
from flashblocks.execution.state.diff_accumulator import DiffAccumulator
from flashblocks.execution.state.world import StateDiff, WorldState
from flashblocks.wire.flashblock import Flashblock, FlashblockBase


@dataclass(slots=True, eq=False)
class FlashblockStep:
    """The block after one more flashblock. `working` is never modified: copy it to continue."""

    flashblock: Flashblock
    assembled: BuiltBlock | None  # None if only a shared outcome is known; see `FollowedBlock.assembled`
    transactions: tuple[Transaction, ...] = ()  # of this flashblock only
    working: OpenBlock | None = None
    committed: bool = False
    runs: dict[int, bytes] = field(default_factory=dict)  # see `ExecutionResult`
    shared_result: ExecutionResult | None = None
    materialized: ChainBlock | None = None  # the block built from shared outcomes, once they are applied to the state
    changes: StateDiff | None = None  # of this flashblock, once `FollowedBlock.outcome` has found them

    @property
    def execution_result(self) -> ExecutionResult:
        """The senders and long runs of this flashblock, which other clients need not recompute."""
        return (
            ExecutionResult.from_transactions(self.transactions, self.runs)
            if self.shared_result is None
            else ExecutionResult(self.shared_result.senders)
        )

    @property
    def block_hash(self) -> bytes:
        """The hash of the block up to and including this flashblock."""
        return self.flashblock.diff.block_hash if self.assembled is None else self.assembled.header.hash


@dataclass(slots=True)
class FollowedBlock:
    """A block of which flashblocks 0..last_index are known."""

    payload_id: bytes
    start: Callable[[], OpenBlock]  # creates the open block as it is before index 0
    base: FlashblockBase
    parent_state: WorldState
    """The state after the parent block."""
    on_bad_shared_result: Callable[[int, str], None]
    """Called with the block number and the error when a shared outcome fails verification."""
    steps: list[FlashblockStep] = field(default_factory=list)

    @property
    def number(self) -> int:
        """The block number."""
        return self.base.block_number

    @property
    def parent_hash(self) -> bytes:
        """The hash of the parent block."""
        return self.base.parent_hash

    @property
    def last_index(self) -> int:
        """The highest index applied; -1 before index 0."""
        return len(self.steps) - 1

    @property
    def committed_index(self) -> int:
        """The highest index committed to the Raft log, or -1 if there is none."""
        return max((index for index, step in enumerate(self.steps) if step.committed), default=-1)

    def flashblock(self, index: int) -> Flashblock:
        """Return flashblock `index`. Raises IndexError beyond the last one."""
        return self.steps[index].flashblock

    def flashblocks(self) -> list[Flashblock]:
        """Return flashblocks 0..last_index."""
        return [step.flashblock for step in self.steps]

    def assembled(self, index: int = -1) -> BuiltBlock:
        """Return the assembled block made of flashblocks 0..index (default: all), with its state."""
        step = self.steps[index]
        if step.assembled is None:
            block = self.block(index)
            assert block.state is not None
            step.assembled = BuiltBlock(block.header, block.state, block.receipts, block.block().transactions)
        return step.assembled

    def block(self, index: int = -1) -> ChainBlock:
        """Return flashblocks 0..index as a `ChainBlock`. Transactions with a shared outcome stay undecoded."""
        index %= len(self.steps)
        step = self.steps[index]
        if step.assembled is None and step.materialized is None:
            self._materialize(index)
        if step.materialized is not None:
            return step.materialized
        assert step.assembled is not None
        assembled = step.assembled
        transactions = self.transactions(index)
        post_exec = map(decode_transaction, assembled.transactions[len(transactions) :])
        block = ChainBlock(assembled.header, (*transactions, *post_exec), assembled.receipts, assembled.state)
        block.diff = self._known_diff(index, assembled.header.state_root)
        return block

    def _known_diff(self, index: int, root: bytes) -> StateDiff | None:
        """Merge the changes of flashblocks 0..index. Return None unless the known ones lead to the state `root`."""
        merged = DiffAccumulator()
        reached = self.parent_state.root
        for changes in (step.changes for step in self.steps[: index + 1] if step.changes is not None):
            if changes.parent_root != reached or not merged.can_add(changes):
                return None
            merged.add(changes)
            reached = changes.root
        return merged.to_diff(self.parent_state.root, root) if reached == root else None

    def header_and_state(self, index: int = -1) -> tuple[Header, WorldState]:
        """Return the header and the state after flashblocks 0..index."""
        block = self.steps[index].assembled or self.block(index)
        assert block.state is not None
        return block.header, block.state

    def transactions(self, index: int | None = None) -> tuple[Transaction, ...]:
        """Return the decoded transactions of flashblocks 0..index, without the post-exec (refund) transaction."""
        until = len(self.steps) if index is None else index + 1
        steps = self.steps[:until]
        if steps and steps[-1].materialized is not None:
            return steps[-1].materialized.transactions
        return tuple(chain.from_iterable(map(_decoded_transactions, steps)))

    def copy_open_block(self, index: int | None = None) -> OpenBlock:
        """Return a private copy of the open block after `index` (default: the last), for the caller to extend."""
        index = self.last_index if index is None else index
        return self.start() if index < 0 else self._open_block_at(index).copy()

    def outcome(self, index: int) -> FlashblockOutcome | None:
        """Return the flashblock's outcome for a client that trusts this one.

        Returns None if an outcome cannot describe the flashblock completely (post-exec transaction, forked chain).
        """
        step = self.steps[index]
        assembled = self.assembled(index)
        before = self.header_and_state(index - 1)[1] if index else self.parent_state
        if step.flashblock.diff.post_exec_tx is not None or assembled.state.is_forked:
            return None
        receipts = assembled.receipts[len(assembled.receipts) - len(step.transactions) :]
        packed = tuple(map(pack_receipt, receipts))
        step.changes = assembled.state.diff(before)
        return FlashblockOutcome(assembled.header.rlp(), step.changes, packed, self.hash_before(index))

    def hash_before(self, index: int) -> bytes:
        """Return the hash of the block before flashblock `index`; for index 0, the parent's."""
        return self.steps[index - 1].block_hash if index else self.parent_hash

    def _open_block_at(self, index: int) -> OpenBlock:
        step = self.steps[index]
        if step.working is None:
            balances = step.flashblock.metadata.new_account_balances
            step.working = self.start().resume_from(self.assembled(index), self.transactions(index), balances)
        return step.working

    def _materialize(self, index: int) -> None:
        """Apply the shared outcomes up to `index` to the state. If they fail verification, execute everything."""
        known = index
        while known >= 0 and self.steps[known].assembled is None and self.steps[known].materialized is None:
            known -= 1
        try:
            self.steps[index].materialized = self._block_from_shared_results(known, index)
        except (ExecutionError, ValueError) as error:
            self.on_bad_shared_result(self.number, str(error))
            block = self.start()
            for tx in self.transactions(index):
                block.append(tx)
            self.steps[index].assembled = block.assemble()

    def _block_from_shared_results(self, known: int, index: int) -> ChainBlock:
        """Build the block after `index` from the block after `known`. Raises ExecutionError or ValueError."""
        steps = self.steps[: index + 1]
        before = self.parent_state
        receipts = tuple[bytes, ...]()
        emitters = set[bytes]()
        if known >= 0:
            block = self.block(known)
            count = sum(len(step.flashblock.diff.transactions) for step in steps[: known + 1])
            before = self.header_and_state(known)[1]
            receipts = block.body().receipts[:count]
            emitters = set(block.log_addresses())
        changes = DiffAccumulator()
        header = b""
        for step in steps[known + 1 :]:
            assert step.shared_result is not None and step.shared_result.outcome is not None, (
                "a step that was not executed has a shared outcome"
            )
            outcome = step.shared_result.outcome
            header = outcome.header
            changes.add(outcome.changes)
            receipts += outcome.receipts
            emitters |= log_addresses(outcome.receipts)
        read = Header.from_rlp(header)
        diff = changes.to_diff(before.root, read.state_root)
        state = before.apply_diff(diff)
        raws = tuple(chain.from_iterable(step.flashblock.diff.transactions for step in steps))
        senders = tuple(chain.from_iterable(step.execution_result.senders for step in steps))
        block = ChainBlock.from_encoded(read, EncodedBody(raws, receipts), state, senders, tuple(emitters))
        block.diff = diff if known < 0 else None
        return block


def _decoded_transactions(step: FlashblockStep) -> tuple[Transaction, ...]:
    if step.shared_result is not None and not step.transactions:
        step.transactions = tuple(map(decode_transaction, step.flashblock.diff.transactions))
        step.shared_result.assign_senders(step.transactions)
    return step.transactions
