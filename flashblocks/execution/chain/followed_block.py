"""One block that is followed: its flashblocks, and the valid block that each of them ends.

A flashblock was executed here, or its judge has told what came of it. What was only told is written into the state when
somebody asks for that, all flashblocks at once: most blocks are asked for once, when they are whole.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import chain

from flashblocks.execution.block.open_block import OpenBlock, SealedBlock
from flashblocks.execution.chain.block import ChainBlock, EncodedBody
from flashblocks.execution.chain.execution_result import ExecutionResult, FlashblockOutcome
from flashblocks.execution.errors import ExecutionError
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.primitives.receipt import log_addresses, pack_receipt
from flashblocks.execution.primitives.transaction import Transaction, decode_transaction
from flashblocks.execution.state.diff_accumulator import DiffAccumulator
from flashblocks.execution.state.world import WorldState
from flashblocks.wire.flashblock import Flashblock, FlashblockBase


@dataclass(slots=True, eq=False)
class FlashblockStep:
    """The block after one more flashblock. `working` stands there and is never changed: fork it to go on."""

    flashblock: Flashblock
    sealed: SealedBlock | None  # None: only told, see `FollowedBlock.sealed`
    transactions: tuple[Transaction, ...] = ()  # of this flashblock
    working: OpenBlock | None = None
    committed: bool = False
    runs: dict[int, bytes] = field(default_factory=dict)  # see `Found`
    shared_result: ExecutionResult | None = None
    materialized: ChainBlock | None = None  # what was told, once it is in the state

    @property
    def execution_result(self) -> ExecutionResult:
        """What others need not find out again."""
        return (
            ExecutionResult.from_transactions(self.transactions, self.runs)
            if self.shared_result is None
            else ExecutionResult(self.shared_result.senders)
        )

    @property
    def block_hash(self) -> bytes:
        """That of the block so far."""
        return self.flashblock.diff.block_hash if self.sealed is None else self.sealed.header.hash


@dataclass(slots=True)
class FollowedBlock:
    """A block of which flashblocks 0..last_index are known."""

    payload_id: bytes
    start: Callable[[], OpenBlock]  # the block before index 0
    base: FlashblockBase
    parent_state: WorldState
    """The state after the block before."""
    on_bad_shared_result: Callable[[int, str], None]
    """Hears the height, and what was told and is not so."""
    steps: list[FlashblockStep] = field(default_factory=list)

    @property
    def number(self) -> int:
        """The height of the block."""
        return self.base.block_number

    @property
    def parent_hash(self) -> bytes:
        """The block it is built on."""
        return self.base.parent_hash

    @property
    def last_index(self) -> int:
        """The highest index applied; -1 before index 0."""
        return len(self.steps) - 1

    @property
    def committed_index(self) -> int:
        """The highest index that a majority holds; -1 when none."""
        return max((index for index, step in enumerate(self.steps) if step.committed), default=-1)

    def flashblock(self, index: int) -> Flashblock:
        """Flashblock `index`; raises IndexError beyond the last."""
        return self.steps[index].flashblock

    def flashblocks(self) -> list[Flashblock]:
        """Flashblocks 0..last_index."""
        return [step.flashblock for step in self.steps]

    def sealed(self, index: int = -1) -> SealedBlock:
        """The valid block of flashblocks 0..index, and the state after it; the last by default."""
        step = self.steps[index]
        if step.sealed is None:
            block = self.block(index)
            assert block.state is not None
            step.sealed = SealedBlock(block.header, block.state, block.receipts, block.block().transactions)
        return step.sealed

    def block(self, index: int = -1) -> ChainBlock:
        """The same as a block of the chain; of what was only told, nothing is decoded for it."""
        index %= len(self.steps)
        step = self.steps[index]
        if step.sealed is None and step.materialized is None:
            self._materialize(index)
        if step.materialized is not None:
            return step.materialized
        assert step.sealed is not None
        sealed, transactions = step.sealed, self.transactions(index)
        post_exec = map(decode_transaction, sealed.transactions[len(transactions) :])
        return ChainBlock(sealed.header, (*transactions, *post_exec), sealed.receipts, sealed.state)

    def header_and_state(self, index: int = -1) -> tuple[Header, WorldState]:
        """Its header and state alone."""
        block = self.steps[index].sealed or self.block(index)
        assert block.state is not None
        return block.header, block.state

    def transactions(self, index: int | None = None) -> tuple[Transaction, ...]:
        """The decoded transactions of flashblocks 0..index, without one that gives gas back."""
        until = len(self.steps) if index is None else index + 1
        steps = self.steps[:until]
        if steps and steps[-1].materialized is not None:
            return steps[-1].materialized.transactions
        return tuple(chain.from_iterable(map(_decoded_transactions, steps)))

    def fork_open_block(self, index: int | None = None) -> OpenBlock:
        """An open block standing after `index` (the last by default), for the caller to go on with."""
        return self._open_block_at(self.last_index if index is None else index).fork()

    def outcome(self, index: int) -> FlashblockOutcome | None:
        """What the flashblock made of the block, for somebody who takes our word; None where that does not tell all."""
        step, sealed = self.steps[index], self.sealed(index)
        before = self.header_and_state(index - 1)[1] if index else self.parent_state
        if step.flashblock.diff.post_exec_tx is not None or sealed.state.is_forked:
            return None
        receipts = sealed.receipts[len(sealed.receipts) - len(step.transactions) :]
        return FlashblockOutcome(sealed.header.rlp(), sealed.state.diff(before), tuple(map(pack_receipt, receipts)))

    def _open_block_at(self, index: int) -> OpenBlock:
        if index < 0:
            return self.start()
        step = self.steps[index]
        if step.working is None:
            balances = step.flashblock.metadata.new_account_balances
            step.working = self.start().resume_from(self.sealed(index), self.transactions(index), balances)
        return step.working

    def _materialize(self, index: int) -> None:
        """Make what was told up to `index` the state here; where it does not fit, execute everything."""
        known = index
        while known >= 0 and self.steps[known].sealed is None and self.steps[known].materialized is None:
            known -= 1
        try:
            self.steps[index].materialized = self._block_from_shared_results(known, index)
        except (ExecutionError, ValueError) as error:
            self.on_bad_shared_result(self.number, str(error))
            block = self.start()
            for tx in self.transactions(index):
                block.append(tx)
            self.steps[index].sealed = block.seal()

    def _block_from_shared_results(self, known: int, index: int) -> ChainBlock:
        """The block after `index`, from the one after `known`; raises ExecutionError, ValueError."""
        steps = self.steps[: index + 1]
        before, receipts, emitters = self.parent_state, tuple[bytes, ...](), set[bytes]()
        if known >= 0:
            block, count = self.block(known), sum(len(step.flashblock.diff.transactions) for step in steps[: known + 1])
            before, receipts, emitters = (
                self.header_and_state(known)[1],
                block.body().receipts[:count],
                set(block.log_addresses()),
            )
        changes, header = DiffAccumulator(), b""
        for step in steps[known + 1 :]:
            assert step.shared_result is not None and step.shared_result.outcome is not None, "else it was executed"
            outcome = step.shared_result.outcome
            header = outcome.header
            changes.add(outcome.changes)
            receipts += outcome.receipts
            emitters |= log_addresses(outcome.receipts)
        read = Header.from_rlp(header)
        state = before.apply_diff(changes.to_diff(before.root, read.state_root))
        raws = tuple(chain.from_iterable(step.flashblock.diff.transactions for step in steps))
        senders = tuple(chain.from_iterable(step.execution_result.senders for step in steps))
        return ChainBlock.from_encoded(read, EncodedBody(raws, receipts), state, senders, tuple(emitters))


def _decoded_transactions(step: FlashblockStep) -> tuple[Transaction, ...]:
    if step.shared_result is not None and not step.transactions:
        step.transactions = tuple(map(decode_transaction, step.flashblock.diff.transactions))
        step.shared_result.assign_senders(step.transactions)
    return step.transactions
