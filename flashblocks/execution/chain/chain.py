"""The block tree of one execution client: known blocks, the canonical chain, and each block's state.

Blocks arrive already executed (`insert`) or still to be executed (`import_block`). Only forkchoice decides which are
canonical. Recent blocks and their states are in memory. Older blocks are reloaded from storage; older states are
pruned.
"""

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Protocol

import msgspec

from flashblocks.execution.block.import_block import execute_block
from flashblocks.execution.chain.block import ChainBlock, EncodedBody
from flashblocks.execution.chain.block_index import CanonicalHashes
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.errors import ExecutionError, InvalidBlock, InvalidTransaction
from flashblocks.execution.primitives.header import ZERO_HASH, Block, Header
from flashblocks.execution.primitives.receipt import Receipt
from flashblocks.execution.primitives.transaction import Transaction, decode_transaction
from flashblocks.execution.state.world import WorldState

BLOCKS_IN_MEMORY_MAX = 300  # per branch, counted from the head; exceeds the 256 that BLOCKHASH can reach
STATES_IN_MEMORY_MAX = 128  # per branch, counted from the head: how deep a reorg or an eth_call can reach
INVALID_BLOCKS_CACHED_MAX = 64
TRANSACTIONS_IN_MEMORY_MAX = 50_000  # enough to cover the fullest blocks until storage has indexed them
BLOCK_NUMBERS_CACHED_MAX = 8
DECODED_TRANSACTIONS_MAX = 1_024
"""Blocks stay decoded, from the head down, up to this many transactions. Older ones are reloaded on demand."""


class ChainStorage(Protocol):
    """Persistent storage that receives inserted blocks and returns those pruned from memory."""

    def store_block(self, block: ChainBlock, parent_state: WorldState) -> None:
        """Persist the block. On StoreError the block must not become part of the chain."""

    def store_forkchoice(self, head: bytes, safe: bytes, finalized: bytes) -> None:
        """Persist the forkchoice state. Raises StoreError."""

    def load_block(self, block_hash: bytes) -> ChainBlock | None:
        """Return the stored block without its state, or None if it is unknown."""

    def load_body(self, block_hash: bytes) -> EncodedBody:
        """Return the encoded body of a stored block. Raises StoreError."""

    def find_transaction(self, tx_hash: bytes) -> int | None:
        """Return the number of the block that may contain the transaction, or None."""

    def heights_with_logs(self, chain: "Chain", emitters: Collection[bytes], first: int, last: int) -> Iterator[int]:
        """Yield the block numbers in `first..last` that may have logs of `emitters` (any address if empty)."""


class ImportResult(msgspec.Struct, frozen=True):
    """The result of importing a block: the Engine API's status and latestValidHash."""

    status: str  # VALID | INVALID | SYNCING
    latest_valid_hash: bytes | None = None
    error: str | None = None


class HeadChange(msgspec.Struct, frozen=True):
    """The blocks that left and joined the canonical chain when the head moved."""

    removed: tuple[ChainBlock, ...]  # newest first
    added: tuple[ChainBlock, ...]  # oldest first


class UnknownBlock(ExecutionError):
    """The block hash is unknown, or the block's state has been pruned."""


class Chain:
    """The block tree of one client, rooted at a trusted first block (genesis or a snapshot's block)."""

    def __init__(self, spec: ChainSpec, first: ChainBlock, storage: ChainStorage | None = None) -> None:
        self.spec = spec
        self.storage = storage
        self.first = first
        self.head = first
        self.decoded_transactions_max = DECODED_TRANSACTIONS_MAX
        self.safe_hash = ZERO_HASH
        self.finalized_hash = ZERO_HASH
        self._blocks: dict[bytes, ChainBlock] = {first.hash: first}
        self._by_number: dict[int, list[bytes]] = {first.number: [first.hash]}
        self._canonical = CanonicalHashes(first.number, first.hash)
        self._transactions = OrderedDict[bytes, bytes]()  # transaction hash → hash of its canonical block, oldest first
        self._invalid: dict[bytes, ImportResult] = {}
        # Caches the numbers of old blocks that are queried repeatedly, such as the finalized one.
        self._numbers: dict[bytes, int] = {}

    # Lookups

    def __contains__(self, block_hash: bytes) -> bool:
        return self.block(block_hash) is not None

    def block(self, block_hash: bytes) -> ChainBlock | None:
        """Return the block with this hash on any branch, or None."""
        known = self._blocks.get(block_hash)
        if known is None and self.storage is not None:
            return self.storage.load_block(block_hash)
        return known

    def number_of(self, block_hash: bytes) -> int | None:
        """Return the number of a block on any branch, or None. Recent lookups are cached to avoid disk reads."""
        known = self._blocks.get(block_hash)
        if known is not None:
            return known.number
        if block_hash not in self._numbers:
            block = self.block(block_hash)
            if block is None:
                return None
            if len(self._numbers) >= BLOCK_NUMBERS_CACHED_MAX:
                del self._numbers[next(iter(self._numbers))]
            self._numbers[block_hash] = block.number
        return self._numbers[block_hash]

    def state(self, block_hash: bytes) -> WorldState | None:
        """Return the state after the block, or None if the block is unknown or its state was pruned."""
        known = self._blocks.get(block_hash)
        return known.state if known else None

    @property
    def genesis_number(self) -> int:
        """The number of the genesis block: 0, except on a forked chain."""
        return self._canonical.first

    def canonical_hash(self, number: int) -> bytes | None:
        """Return the hash of the canonical block with this number, or None."""
        return self._canonical.get(number)

    def by_number(self, number: int) -> ChainBlock | None:
        """Return the canonical block with this number, or None."""
        block_hash = self._canonical.get(number)
        return None if block_hash is None else self.block(block_hash)

    def is_canonical(self, block: ChainBlock) -> bool:
        """Return whether the block is on the canonical chain."""
        return self._canonical.get(block.number) == block.hash

    def find_transaction(self, tx_hash: bytes) -> tuple[ChainBlock, int] | None:
        """Return the canonical block that contains the transaction and its index in that block, or None."""
        block_hash = self._transactions.get(tx_hash)
        if block_hash is None and self.storage is not None:
            number = self.storage.find_transaction(tx_hash)
            block_hash = None if number is None else self._canonical.get(number)
        block = None if block_hash is None else self.block(block_hash)
        if block is None:
            return None
        for position, tx in enumerate(block.transactions):
            if tx.hash == tx_hash:
                return block, position
        return None

    def heights_with_logs(self, emitters: Collection[bytes], first: int, last: int) -> Iterator[int]:
        """Yield the block numbers in `first..last` that may have logs of `emitters` (any address if empty)."""
        everywhere = iter(range(first, last + 1))
        return everywhere if self.storage is None else self.storage.heights_with_logs(self, emitters, first, last)

    def ancestor_hashes(self, block_hash: bytes) -> Callable[[int], bytes | None]:
        """Return the BLOCKHASH lookup (number → hash) for a child of this block, along the block's own branch.

        The lookup walks back only until it meets the canonical chain, whose hashes are in memory at any depth.
        """
        known: dict[int, bytes] = {}
        walked = self.block(block_hash)

        def lookup(number: int) -> bytes | None:
            nonlocal walked
            while walked is not None and number not in known and walked.number >= number:
                if self.is_canonical(walked):
                    return self._canonical.get(number)
                known[walked.number] = walked.hash
                walked = self.block(walked.header.parent_hash)
            return known.get(number)

        return lookup

    # Blocks

    def import_block(self, block: Block, decoded: tuple[Transaction, ...] | None = None) -> ImportResult:
        """Validate and execute a block on its parent, on any branch, without moving the head.

        Args:
            decoded: The block's transactions, if they are already decoded with their senders recovered.

        Raises:
            StoreError: If the block cannot be persisted.
        """
        header = block.header
        known = self.known_status(header)
        if known is not None:
            return known
        parent = self._blocks[header.parent_hash]
        assert parent.state is not None
        try:
            if decoded is None:
                decoded = tuple(decode_transaction(raw) for raw in block.transactions)
            lookup = self.ancestor_hashes(parent.hash)
            state, receipts = execute_block(
                self.spec, parent.header, parent.state, block, block_hashes=lookup, decoded=decoded
            )
        except (InvalidBlock, InvalidTransaction) as error:
            return self.reject(header, str(error))
        self.insert(header, decoded, receipts, state)
        return ImportResult("VALID", header.hash)

    def known_status(self, header: Header) -> ImportResult | None:
        """Return the block's import result if it is known without executing the block.

        Returns:
            VALID, INVALID, SYNCING (the parent has no state here), or None if the block must be executed.
        """
        if header.hash in self:
            return ImportResult("VALID", header.hash)
        bad = self._invalid.get(header.hash)
        if bad is not None:
            return bad
        bad_parent = self._invalid.get(header.parent_hash)
        if bad_parent is not None:
            return self._cache_invalid(header.hash, bad_parent.latest_valid_hash, "links to previously rejected block")
        return ImportResult("SYNCING") if self.state(header.parent_hash) is None else None

    def reject(self, header: Header, error: str) -> ImportResult:
        """Record the block as invalid, with its parent as the latest valid block."""
        return self._cache_invalid(header.hash, header.parent_hash, error)

    def insert(
        self, header: Header, transactions: Iterable[Transaction], receipts: Iterable[Receipt], state: WorldState
    ) -> ChainBlock:
        """Add a block that was executed locally. Raises StoreError, adding nothing, if it cannot be persisted."""
        return self.add(ChainBlock(header, tuple(transactions), tuple(receipts), state))

    def add(self, block: ChainBlock) -> ChainBlock:
        """Add an assembled `ChainBlock`, like `insert`. Raises UnknownBlock if the parent's state is missing."""
        header = block.header
        known = self._blocks.get(header.hash)
        if known is not None:
            return known
        parent_state = self.state(header.parent_hash)
        if parent_state is None:
            raise UnknownBlock(f"the state of parent block 0x{header.parent_hash.hex()} is not available")
        if self.storage is not None:
            self.storage.store_block(block, parent_state)
        self._add_to_memory(block)
        return block

    def block_in_memory(self, block_hash: bytes) -> ChainBlock | None:
        """Return the block if it is in memory, without reading storage."""
        return self._blocks.get(block_hash)

    def restore(self, block: ChainBlock) -> None:
        """Add a block that storage already holds. Used while opening the chain."""
        self._add_to_memory(block)

    def restore_state(self, block: ChainBlock, state: WorldState) -> None:
        """Attach a rebuilt state to an old block, so that new blocks can be built on it again."""
        known = self._blocks.get(block.hash)
        if known is None:
            self._add_to_memory(block)
        (known or block).state = state

    def _add_to_memory(self, block: ChainBlock) -> None:
        self._blocks[block.hash] = block
        self._by_number.setdefault(block.number, []).append(block.hash)

    def _cache_invalid(self, block_hash: bytes, latest_valid: bytes | None, error: str) -> ImportResult:
        if len(self._invalid) >= INVALID_BLOCKS_CACHED_MAX:
            del self._invalid[next(iter(self._invalid))]
        result = self._invalid[block_hash] = ImportResult("INVALID", latest_valid, error)
        return result

    def cached_rejection(self, block_hash: bytes) -> ImportResult | None:
        """Return the INVALID result of a recently rejected block, or None."""
        return self._invalid.get(block_hash)

    # Forkchoice

    def set_head(self, head: bytes, safe: bytes = ZERO_HASH, finalized: bytes = ZERO_HASH) -> HeadChange:
        """Make `head` the canonical head.

        Raises:
            UnknownBlock: If the block or its state is not in memory.
            StoreError: If the forkchoice cannot be persisted.
        """
        block = self._blocks.get(head)
        if block is None or block.state is None:
            raise UnknownBlock(f"unknown head block 0x{head.hex()}, or one too old to build on")
        change = self._head_change_to(block)
        if change.removed or change.added or (safe, finalized) != (self.safe_hash, self.finalized_hash):
            if self.storage is not None:
                self.storage.store_forkchoice(head, safe, finalized)
            self._apply_head_change(change, block)
            self.safe_hash = safe
            self.finalized_hash = finalized
        return change

    def _head_change_to(self, new: ChainBlock) -> HeadChange:
        added: list[ChainBlock] = []
        step: ChainBlock | None = new
        while step is not None and not self.is_canonical(step):
            added.append(step)
            step = self.block(step.header.parent_hash)
        if step is None:
            raise UnknownBlock(f"block 0x{new.hash.hex()} does not descend from a block of this chain")
        removed = []
        for number in range(self.head.number, step.number, -1):
            gone = self.by_number(number)
            if gone is not None:
                removed.append(gone)
        return HeadChange(tuple(removed), tuple(reversed(added)))

    def _apply_head_change(self, change: HeadChange, head: ChainBlock) -> None:
        if change.removed:
            self._canonical.truncate_to(change.removed[-1].number - 1)
        for block in change.removed:
            for tx_hash in block.transaction_hashes():
                self._transactions.pop(tx_hash, None)
        for block in change.added:
            self._canonical.append(block.number, block.hash)
            self._index_transactions(block)
        self.head = head
        self._prune_old_blocks()
        self._evict_old_bodies()

    def restore_forkchoice(self, head: ChainBlock, safe: bytes, finalized: bytes) -> None:
        """Apply the stored forkchoice while opening the chain. Raises UnknownBlock."""
        self._apply_head_change(self._head_change_to(head), head)
        self.safe_hash = safe
        self.finalized_hash = finalized

    def prepend_canonical_hashes(self, ancestors: Iterable[tuple[int, bytes]]) -> None:
        """Add the (number, hash) pairs below the first block, newest first. Used while opening the chain."""
        self._canonical.prepend(ancestors)

    def _index_transactions(self, block: ChainBlock) -> None:
        index = self._transactions
        block_hash = block.hash
        for tx_hash in block.transaction_hashes():
            index[tx_hash] = block_hash
        while len(index) > TRANSACTIONS_IN_MEMORY_MAX:
            index.popitem(last=False)  # a plain dict would have to skip all deleted entries to find its first key

    def _prune_old_blocks(self) -> None:
        """Prune blocks and states that are too far behind the head to be built on.

        Full blocks take much memory. When blocks are full and can be reloaded from storage, only those that still have
        a state are kept.
        """
        is_full = self.storage is not None and len(self._transactions) >= TRANSACTIONS_IN_MEMORY_MAX
        blocks_max = STATES_IN_MEMORY_MAX if is_full else BLOCKS_IN_MEMORY_MAX
        for number in [n for n in self._by_number if n < self.head.number - STATES_IN_MEMORY_MAX]:
            if number < self.head.number - blocks_max:
                for block_hash in self._by_number.pop(number):
                    del self._blocks[block_hash]
                continue
            for block_hash in self._by_number[number]:
                self._blocks[block_hash].state = None

    def _evict_old_bodies(self) -> None:
        """Evict the bodies of older stored blocks, including bodies reloaded since the last call."""
        capacity = self.decoded_transactions_max
        if self.storage is None or len(self._transactions) < min(capacity, TRANSACTIONS_IN_MEMORY_MAX):
            return
        read = self.storage.load_body
        for block in reversed(self._blocks.values()):
            capacity -= block.transaction_count
            if capacity < 0 and block is not self.head:
                block.evict_body(read)
