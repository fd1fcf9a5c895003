"""Resolve the block numbers, hashes and tags of RPC requests to blocks and states."""

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from flashblocks.actors.execution.rpc.historical_states import HistoricalStateReader
from flashblocks.execution.chain.chain import STATES_IN_MEMORY_MAX, Chain
from flashblocks.execution.primitives.header import ZERO_HASH, Header
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.rpc.arguments import LATEST, PENDING, BlockId, parse_block_id
from flashblocks.execution.rpc.serialization import RpcBlock
from flashblocks.execution.state.world import WorldState
from flashblocks.wire.jsonrpc import PRUNED_HISTORY, SERVER_ERROR, RpcError

UNKNOWN_BLOCK = -39001  # geth's code for a tag that names no block yet
PINNED_STATES: ContextVar[dict[BlockId, tuple[Header, WorldState]] | None] = ContextVar("pinned_states", default=None)
"""Set by a request that runs several times, so that `latest` and `pending` name the same block in every run."""


class ChainView:
    """A read-only view of one chain for RPC handlers. It has no open block, so `pending` is `latest`.

    The rpc-node's subclass adds the open block and tracks which clients hold its receipts. `historical_states` rebuilds
    pruned states.
    """

    def __init__(
        self,
        chain: Chain,
        historical_states: HistoricalStateReader | None = None,
        wrap_state: Callable[[WorldState], WorldState] = lambda state: state,
    ) -> None:
        self.chain = chain
        self.spec = chain.spec
        self._historical_states = historical_states
        self._wrap_state = wrap_state

    @property
    def states_kept(self) -> int | None:
        """The number of recent blocks whose state is available, or None if all are."""
        return None if self._historical_states and self._historical_states.is_archive else STATES_IN_MEMORY_MAX

    def check_not_pruned(self, first: int, last: int) -> None:
        """Raise RpcError if a block in `first..last` has been pruned."""
        if max(first, self.chain.genesis_number + 1) <= min(last, self.chain.earliest_number - 1):
            raise self._pruned_error()

    def check_not_before_genesis(self, name: BlockId) -> None:
        """Raise RpcError if the block is below the genesis block, which op-reth also treats as pruned."""
        if name.number is not None and name.number < self.chain.genesis_number:
            text = f"pruned history unavailable: this chain begins at block {self.chain.genesis_number}"
            raise RpcError(PRUNED_HISTORY, text)

    def _pruned_error(self) -> RpcError:
        text = (
            f"pruned history unavailable: this node's oldest block is {self.chain.earliest_number}, "
            "because of --keep-blocks or an unfinished history download"
        )
        return RpcError(PRUNED_HISTORY, text)

    def by_number(self, number: int) -> RpcBlock | None:
        """Return the canonical block with this number, or None. Raises RpcError if it has been pruned."""
        self.check_not_pruned(number, number)
        return self.chain.by_number(number)

    def is_from_disk(self, block: RpcBlock) -> bool:
        """Return whether a block was loaded for the running request alone."""
        return block.hash != ZERO_HASH and self.chain.block_in_memory(block.hash) is None

    async def find_block(self, name: BlockId) -> RpcBlock | None:
        """Return the block, or None if it does not exist. Raises RpcError if `safe` or `finalized` is unset."""
        if name.hash is not None:
            return self.chain.block(name.hash)
        if name.number is not None:
            return self.by_number(name.number)
        match name.tag:
            case "earliest":
                return self.chain.by_number(self.chain.earliest_number)
            case "safe" | "finalized":
                block_hash = self.chain.safe_hash if name.tag == "safe" else self.chain.finalized_hash
                block = None if block_hash == ZERO_HASH else self.chain.block(block_hash)
                if block is None:
                    raise RpcError(UNKNOWN_BLOCK, f"{name.tag} block not found")  # op-node matches on this message
                return block
        return self.chain.head

    async def find_state_block(self, name: BlockId) -> RpcBlock | None:
        """Return the block whose state serves reads at this block id."""
        return await self.find_block(name)

    async def latest(self) -> RpcBlock:
        """Return the `latest` block."""
        found = await self.find_block(LATEST)
        assert found is not None, "every chain has a head"
        return found

    async def block(self, value: Any, default: BlockId = LATEST) -> RpcBlock | None:
        """Like `find_block`, from a JSON-RPC parameter."""
        return await self.find_block(parse_block_id(value, default))

    async def state(self, value: Any, default: BlockId = LATEST) -> tuple[Header, WorldState]:
        """Like `state_of`, from a JSON-RPC parameter."""
        return await self.state_of(parse_block_id(value, default))

    async def state_of(self, name: BlockId) -> tuple[Header, WorldState]:
        """Return the header and state to read at. Raises RpcError if the block or its state is unavailable."""
        pinned = PINNED_STATES.get()
        if pinned is not None and name in pinned:
            header, state = pinned[name]
            return header, self._wrap_state(state)
        found = await self.find_state_block(name)
        if found is None:
            raise RpcError(SERVER_ERROR, "header not found")
        header = self._next_header(found) if name == PENDING else found.header
        state = await self.state_after(found)
        if pinned is not None:
            pinned[name] = header, state
        return header, state

    def _next_header(self, newest: RpcBlock) -> Header:
        """Return the header in which calls at `pending` run."""
        return newest.header

    def later_header(self, header: Header) -> Header | None:
        """Return the header after this one if the caller's next transaction may well miss this block, else None."""
        return None

    async def state_after(self, block: RpcBlock) -> WorldState:
        """Return the state after a block. Raises RpcError if it is unavailable."""
        if (state := block.state) is not None:
            return self._wrap_state(state)
        if self._historical_states is not None:
            return self._wrap_state(await self._historical_states.state_after(block))
        # geth's message: tools match on "missing trie node" to report that the node is not an archive.
        root = block.header.state_root.hex()
        raise RpcError(SERVER_ERROR, f"missing trie node {root} (path ) state 0x{root} is not available")

    def block_hashes(self, header: Header) -> Callable[[int], bytes | None]:
        """Return the BLOCKHASH lookup for code that runs in the block of `header`. It raises RpcError if pruned."""
        chain = self.chain
        # The oldest block's parent is gone, but the hashes of its ancestors are kept.
        newest = header.hash if header.number <= chain.earliest_number else header.parent_hash
        known = None  # few calls need it, and it may load a block from the disk

        def lookup(number: int) -> bytes | None:
            nonlocal known
            if number == header.number - 1:  # the chain does not have the parent yet if that is the open block
                return header.parent_hash
            known = known or chain.ancestor_hashes(newest)
            found = known(number) or chain.canonical_hash(number)
            if found is None and chain.genesis_number <= number < header.number:
                raise self._pruned_error()
            return found

        return lookup

    def find_transaction(self, tx_hash: bytes) -> tuple[RpcBlock, int] | None:
        """Return the block that contains a transaction and its index there, or None."""
        return self.chain.find_transaction(tx_hash)

    def is_included(self, transaction: Transaction) -> bool:
        """Return whether a block contains the transaction. Skips the lookup if its nonce is still unused."""
        state = self.chain.head.state
        if state is not None and not state.is_forked and transaction.nonce >= state.nonce(transaction.sender):
            return False
        return self.find_transaction(transaction.hash) is not None

    def find_transaction_for_caller(self, tx_hash: bytes) -> tuple[RpcBlock, int] | None:
        """Like `find_transaction`, for a result that is returned to the caller.

        The rpc-node overrides this to remember which preconfirmations the caller has seen.
        """
        return self.find_transaction(tx_hash)
