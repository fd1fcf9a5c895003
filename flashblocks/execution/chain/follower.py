"""Following a block flashblock by flashblock: each is executed on the state after the one before it, and judged.

The same code is the judge in the fallback execution client, the warm standby in the builder and the pending state in
the rpc-node. A flashblock is valid when executing its transactions gives exactly what it claims: every root, the
bloom, the gas, the block hash, the receipts and the balances. The state after each index is kept, so that a committed
flashblock can replace one that was only seen, and the finished block joins the chain without being executed again.
"""

from collections.abc import Callable, Generator, Mapping, Sequence
from typing import TypeVar

import msgspec

from flashblocks.execution.block.claimed_results import (
    RejectedFlashblock,
    build_flashblock,
    flashblock_base,
    validate_claimed_results,
)
from flashblocks.execution.block.import_block import check_header
from flashblocks.execution.block.open_block import OpenBlock, SealedBlock
from flashblocks.execution.chain.chain import Chain, ImportResult
from flashblocks.execution.chain.execution_result import EMPTY_RESULT, ExecutionResult, should_share_run
from flashblocks.execution.chain.followed_block import FlashblockStep, FollowedBlock
from flashblocks.execution.errors import ExecutionError, InvalidBlock, InvalidTransaction
from flashblocks.execution.primitives.header import Block, Header
from flashblocks.execution.primitives.post_exec import block_refunds, decode_post_exec
from flashblocks.execution.primitives.transaction import Transaction, decode_transaction
from flashblocks.execution.state.fork_import import is_import_deposit
from flashblocks.execution.state.world import WorldState
from flashblocks.wire.assembly import attributes_from_flashblock
from flashblocks.wire.engine import ExecutionPayload
from flashblocks.wire.flashblock import Flashblock
from flashblocks.wire.hexadecimal import WireError
from flashblocks.wire.payload_id import payload_era

__all__ = ["FlashblockStep", "FollowedBlock", "PayloadFollower", "ValidationResult", "build_flashblock"]

FOLLOWED_BLOCKS_MAX = 32  # six seconds of the shortest blocks
INDEX_MAX = 1_000

VALID, DUPLICATE, INVALID, GAP, UNKNOWN_PARENT = "VALID", "DUPLICATE", "INVALID", "GAP", "UNKNOWN_PARENT"


class ValidationResult(msgspec.Struct, frozen=True):
    """The judgement on one flashblock.

    VALID: executed, kept. DUPLICATE: the same is already here. INVALID: a claim is false or a transaction cannot run;
    nothing changed. GAP: `expected_index` must come first. UNKNOWN_PARENT: the parent block is not here (yet).
    `error` says why it is INVALID; with VALID, why what another client had found in it was not believed.
    """

    status: str
    expected_index: int  # the next index of this payload that can be applied
    block_hash: bytes = b""  # of the block so far, as computed here
    error: str | None = None


def _open_block_after(followed: FollowedBlock, index: int, refunds: Mapping[int, int]) -> OpenBlock:
    """An open block standing after `index`, in which these refunds are settled (Lagoon)."""
    working = followed.fork_open_block(index)
    try:
        working.expect_refunds(refunds)
    except InvalidTransaction:  # that of an earlier transaction has changed: everything after it may be otherwise
        working = followed.start()
        working.expect_refunds(refunds)
        for tx in followed.transactions(index):
            working.append(tx)
    return working


T = TypeVar("T")
Steps = Generator[int | None, None, T]
"""Work with pauses; each may tell how much gas the work up to the next one may take."""


def run_to_completion(steps: Steps[T]) -> T:
    """Go through all pauses at once; the result."""
    while True:
        try:
            next(steps)
        except StopIteration as finished:
            result: T = finished.value
            return result


class PayloadFollower:
    """All blocks that are being followed on top of one chain.

    A judge wants every hash; who only follows takes streams that tell none, too (`untold`).
    """

    def __init__(self, chain: Chain, *, hashes_optional: bool = False) -> None:
        self.chain = chain
        self._hashes_optional = hashes_optional
        self._followed: dict[bytes, FollowedBlock] = {}
        self.on_bad_shared_result: Callable[[int, str], None] = lambda number, error: None
        """Hears of a flashblock of which a judge has told what is not so, when all of it was executed here."""

    def followed_block(self, payload_id: bytes) -> FollowedBlock | None:
        """The block followed under this payload id, or None."""
        return self._followed.get(payload_id)

    def blocks(self) -> list[FollowedBlock]:
        """Every block followed at the moment, the most lately begun last."""
        return list(self._followed.values())

    def apply(
        self, flashblock: Flashblock, *, committed: bool = False, decoded: Sequence[Transaction] | None = None
    ) -> ValidationResult:
        """Execute a flashblock and judge it; on anything but VALID nothing has changed.

        A committed flashblock replaces a different uncommitted one at its index, and what came after that; an
        uncommitted one never replaces a committed one. `decoded` may hold its transactions already decoded.
        """
        return run_to_completion(self.apply_steps(flashblock, committed=committed, decoded=decoded))

    def apply_steps(
        self,
        flashblock: Flashblock,
        *,
        committed: bool = False,
        decoded: Sequence[Transaction] | None = None,
        shared_result: ExecutionResult = EMPTY_RESULT,
    ) -> Steps[ValidationResult]:
        """`apply`, pausing before every transaction so that a caller can do something else in between.

        `found` is what another client has found in it. Where the block's hash does not prove it, all is executed here.
        """
        followed = self._followed.get(flashblock.payload_id)
        last = followed.last_index if followed else -1
        if flashblock.index > last + 1 or flashblock.index > INDEX_MAX:
            return ValidationResult(GAP, last + 1)
        if followed is not None and flashblock.index <= last:
            known = followed.steps[flashblock.index]
            if known.flashblock == flashblock:
                known.committed = known.committed or committed
                return ValidationResult(DUPLICATE, last + 1, known.block_hash)
            if known.committed:
                return ValidationResult(
                    INVALID, last + 1, b"", f"index {flashblock.index} differs from the committed flashblock"
                )
        if followed is None and flashblock.whole and self.chain.block_in_memory(flashblock.diff.block_hash) is not None:
            return ValidationResult(DUPLICATE, 1, flashblock.diff.block_hash)
        try:
            opened = self._start_block(flashblock) if flashblock.index == 0 else followed
            if opened is None:
                return ValidationResult(UNKNOWN_PARENT, 0)
            before = opened.steps[flashblock.index - 1] if flashblock.index else None
            if shared_result.has_outcome_for(flashblock):
                step = FlashblockStep(flashblock, None, shared_result=shared_result)
            else:
                step = yield from self._execute(opened, flashblock, decoded, shared_result)
        except (ExecutionError, WireError) as error:
            if shared_result == EMPTY_RESULT:
                return ValidationResult(INVALID, last + 1, b"", str(error))
            reexecuted = yield from self.apply_steps(flashblock, committed=committed)
            return (
                reexecuted
                if reexecuted.error
                else msgspec.structs.replace(reexecuted, error=f"found elsewhere: {error}")
            )
        if before is not None and before not in opened.steps:
            return ValidationResult(GAP, opened.last_index + 1)  # rolled back in one of the pauses
        step.committed = committed
        self._record_step(opened, step)
        return ValidationResult(VALID, step.flashblock.index + 1, step.block_hash)

    def max_transaction_gas(self, flashblock: Flashblock) -> int:
        """The gas of its heaviest transaction; of all together where it does not tell their receipts."""
        followed, gas = self._followed.get(flashblock.payload_id), 0
        if followed is not None and 0 < flashblock.index <= len(followed.steps):
            gas = followed.flashblock(flashblock.index - 1).diff.gas_used
        sums = sorted(receipt.cumulative_gas_used for receipt in flashblock.metadata.receipts.values())
        longest = 0
        for after in sums or [flashblock.diff.gas_used]:
            longest, gas = max(longest, after - gas), after
        return longest

    def execution_result(self, payload_id: bytes, index: int) -> ExecutionResult:
        """What executing a flashblock has found here, as long as it is followed."""
        followed = self._followed.get(payload_id)
        known = followed is not None and 0 <= index <= followed.last_index
        return followed.steps[index].execution_result if followed is not None and known else EMPTY_RESULT

    def full_execution_result(self, payload_id: bytes, index: int) -> ExecutionResult:
        """The same for the own group's builder, with all that the flashblock changed."""
        found, followed = self.execution_result(payload_id, index), self._followed.get(payload_id)
        outcome = None if followed is None or index > followed.last_index else followed.outcome(index)
        return found if outcome is None else ExecutionResult(found.senders, outcome=outcome)

    def adopt(
        self,
        payload_id: bytes,
        flashblock: Flashblock,
        sealed: SealedBlock,
        working: OpenBlock | None = None,
        transactions: Sequence[Transaction] | None = None,
    ) -> FollowedBlock:
        """Take over a flashblock that was built here, without executing it again; it must be the next index.

        `working` is the open block standing after it, where the caller has it. Raises UnknownBlock, WireError,
        ValueError.
        """
        opened = self._start_block(flashblock) if flashblock.index == 0 else self._followed.get(payload_id)
        if opened is None or opened.payload_id != payload_id or flashblock.index != opened.last_index + 1:
            raise ValueError(f"flashblock {flashblock.index} does not continue payload 0x{payload_id.hex()}")
        if transactions is None:
            transactions = tuple(decode_transaction(raw) for raw in flashblock.diff.transactions)
        self._record_step(opened, FlashblockStep(flashblock, sealed, tuple(transactions), working))
        return opened

    def import_block(self, block: Block, decoded: tuple[Transaction, ...] | None = None) -> ImportResult:
        """Import a whole block, executing only what was not followed. Raises StoreError."""
        return run_to_completion(self.import_block_steps(block, decoded))

    def import_block_steps(self, block: Block, decoded: tuple[Transaction, ...] | None = None) -> Steps[ImportResult]:
        """`take`, pausing before every transaction so that a caller can do something else in between."""
        header = block.header
        self.insert_into_chain(header.parent_hash)
        if self.insert_into_chain(header.hash):
            return ImportResult("VALID", header.hash)
        known = self.chain.known_status(header)
        if known is not None:
            return known
        try:
            if decoded is None:
                decoded = tuple(decode_transaction(raw) for raw in block.transactions)
            working, done = self._open_at_followed_prefix(block)
            working.expect_refunds(block_refunds(block.transactions))
            for tx in decoded[done:]:
                yield tx.gas_limit
                working.append(tx)
            if working.needs_base_time_deposit:
                raise InvalidBlock("no milliseconds")
        except (InvalidTransaction, InvalidBlock):
            return self.chain.import_block(block, decoded)  # finds the same fault and words it
        sealed = working.seal()
        if sealed.header.hash != header.hash:
            return self.chain.import_block(block, decoded)
        self.chain.insert(header, decoded, sealed.receipts, sealed.state)
        return ImportResult("VALID", header.hash)

    def decoded_prefix(self, block: Block) -> tuple[Transaction, ...]:
        """The first transactions of a block, as far as it was followed."""
        known = self._followed_prefix(block)
        return () if known is None else known[0].transactions(known[1])

    def insert_into_chain(self, block_hash: bytes) -> bool:
        """Make a followed block part of the chain, if its hash is that of a block so far; whether it is there now.

        Its ancestors, where they too were only followed, come first. Raises StoreError.
        """
        if self.chain.block_in_memory(block_hash) is not None:
            return True
        found = self._find(block_hash)
        if found is None:
            return False
        followed, index = found
        if not self.insert_into_chain(followed.parent_hash):
            return False
        self.chain.add(followed.block(index))
        return True

    def prune_below(self, number: int) -> None:
        """Drop blocks of lower height than `number`: the chain has moved past them."""
        for payload_id in [each.payload_id for each in self._followed.values() if each.number < number]:
            del self._followed[payload_id]

    def header_and_state(self, block_hash: bytes) -> tuple[Header, WorldState] | None:
        """Header and state of a block that can be built on: of the chain, or a followed block as it stands."""
        block = self.chain.block_in_memory(block_hash)
        if block is not None:
            return None if block.state is None else (block.header, block.state)
        found = self._find(block_hash)
        return None if found is None else found[0].header_and_state(found[1])

    def transactions_root(self, payload: ExecutionPayload) -> bytes | None:
        """The root of the payload's transactions, where they are those of a block followed here."""
        found = self._find(payload.block_hash)
        if found is None:
            return None
        block = found[0].block(found[1]).block()
        return block.header.transactions_root if block.transactions == payload.transactions else None

    def ancestor_hashes(self, block_hash: bytes) -> Callable[[int], bytes | None]:
        """The function behind BLOCKHASH for a child of this block, whether the chain has it or it is followed."""
        above: dict[int, bytes] = {}
        while self.chain.block_in_memory(block_hash) is None and (found := self._find(block_hash)) is not None:
            above[found[0].number] = block_hash
            block_hash = found[0].parent_hash
        below = self.chain.ancestor_hashes(block_hash)
        return lambda number: above.get(number) or below(number)

    def _find(self, block_hash: bytes) -> tuple[FollowedBlock, int] | None:
        for followed in self._followed.values():
            for index in range(followed.last_index, -1, -1):
                if followed.steps[index].block_hash == block_hash:
                    return followed, index
        return None

    def _start_block(self, flashblock: Flashblock) -> FollowedBlock | None:
        base = flashblock.base
        if base is None:
            raise RejectedFlashblock("index 0 without base")
        parent = self.header_and_state(base.parent_hash)
        if parent is None:
            return None
        header, state = parent
        attributes = attributes_from_flashblock(flashblock)
        hashes = self.ancestor_hashes(base.parent_hash)

        def start() -> OpenBlock:
            return OpenBlock.start(self.chain.spec, header, state, attributes, block_hashes=hashes)

        return FollowedBlock(flashblock.payload_id, start, base, state, self.on_bad_shared_result)

    def _execute(
        self,
        followed: FollowedBlock,
        flashblock: Flashblock,
        decoded: Sequence[Transaction] | None,
        shared_result: ExecutionResult,
    ) -> Steps[FlashblockStep]:
        """Run the flashblock after the index before it; raises Refused, InvalidTransaction or InvalidAttributes."""
        if decoded is None:
            decoded = [decode_transaction(raw) for raw in flashblock.diff.transactions]
        post_exec = flashblock.diff.post_exec_tx
        working = _open_block_after(
            followed, flashblock.index - 1, {} if post_exec is None else decode_post_exec(post_exec).refunds
        )
        before = working.transaction_count
        runs: dict[int, bytes] = {}
        for position, tx in enumerate(decoded):
            if tx.is_deposit and flashblock.index > 0 and not (working.state.base.is_forked and is_import_deposit(tx)):
                raise RejectedFlashblock(f"tx {position}: deposits belong into index 0")
            known = shared_result.runs.get(position)
            yield tx.gas_limit if known is None else None
            try:
                receipt = working.append(tx, precomputed=known)
            except InvalidTransaction as error:
                raise RejectedFlashblock(f"could not apply tx {position} [0x{tx.hash.hex()}]: {error}") from error
            if working.last_revm_result is not None and should_share_run(
                receipt.gas_used, working.last_revm_result, runs
            ):
                runs[position] = working.last_revm_result
        end = working.checkpoint()
        if post_exec is not None:
            working.append(post_exec)
        sealed = working.seal()
        if post_exec is not None:  # the next flashblock has another one, or none
            working.rollback(end)
        balances = working.new_account_balances()
        computed = build_flashblock(flashblock.payload_id, flashblock.index, sealed, balances, before)
        validate_claimed_results(
            flashblock, computed, working.state.get_balance, allow_missing_hashes=self._hashes_optional
        )
        return FlashblockStep(flashblock, sealed, tuple(decoded), working, runs=runs)

    def _record_step(self, followed: FollowedBlock, step: FlashblockStep) -> None:
        del followed.steps[step.flashblock.index :]
        followed.steps.append(step)
        self._followed.pop(followed.payload_id, None)
        if step.flashblock.index == 0:
            self._drop_rewound_blocks(followed)
        self._followed[followed.payload_id] = followed
        while len(self._followed) > FOLLOWED_BLOCKS_MAX:
            del self._followed[next(iter(self._followed))]

    def _drop_rewound_blocks(self, started: FollowedBlock) -> None:
        """A block of another era is begun: the chain went back, and what an earlier era had there or above is gone."""
        era = payload_era(started.payload_id)
        for other in [each for each in self._followed.values() if payload_era(each.payload_id) != era]:
            if other.number >= started.number:
                del self._followed[other.payload_id]

    def _open_at_followed_prefix(self, block: Block) -> tuple[OpenBlock, int]:
        """An open block that already holds as much of `block` as was followed, and how many transactions that is."""
        known = self._followed_prefix(block)
        if known is not None:
            followed, index, count = known
            return followed.fork_open_block(index), count
        header = block.header
        parent = self.chain.block_in_memory(header.parent_hash)
        assert parent is not None and parent.state is not None, "judged before"
        check_header(self.chain.spec, parent.header, header)
        hashes = self.chain.ancestor_hashes(header.parent_hash)
        return OpenBlock.from_header(self.chain.spec, parent.header, header, parent.state, block_hashes=hashes), 0

    def _followed_prefix(self, block: Block) -> tuple[FollowedBlock, int, int] | None:
        """Who was followed with the same transactions, up to which index, and how many of them that is."""
        best: tuple[FollowedBlock, int, int] | None = None
        for followed in self._followed.values():
            if followed.base != flashblock_base(block.header):
                continue
            count = 0
            for index, flashblock in enumerate(followed.flashblocks()):
                raws = flashblock.diff.transactions
                following = count + len(raws)
                if block.transactions[count:following] != raws:
                    break
                count = following
                if best is None or count >= best[2]:
                    best = followed, index, count
        return best
