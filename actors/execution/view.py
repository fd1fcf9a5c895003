"""Which block and which state a caller means: names and hashes resolved against the chain."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from flashblocks.actors.execution.historical_states import HistoricalStateReader
from flashblocks.execution.chain.chain import STATES_IN_MEMORY_MAX, Chain
from flashblocks.execution.primitives.header import ZERO_HASH, Header
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.rpc.arguments import LATEST, BlockId, parse_block_id
from flashblocks.execution.rpc.serialization import RpcBlock
from flashblocks.execution.state.block_state import BlockHashes
from flashblocks.execution.state.world import WorldState
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError

UNKNOWN_BLOCK = -39001  # geth's code for a tag that names no block yet


class ChainView:
    """Reads of one chain, as an execution client answers them: without an open block, `pending` is `latest`.

    The rpc-node's view has an open block, and clients that hold receipts of it. `past` makes the states that the chain
    has let go of.
    """

    def __init__(
        self,
        chain: Chain,
        historical_states: HistoricalStateReader | None = None,
        wrap_state: Callable[[WorldState], WorldState] = lambda state: state,
    ) -> None:
        self.chain, self.spec, self._historical_states, self._wrap_state = (
            chain,
            chain.spec,
            historical_states,
            wrap_state,
        )

    @property
    def states_kept(self) -> int | None:
        """Of how many blocks the states are here; None for all."""
        return None if self._historical_states is not None else STATES_IN_MEMORY_MAX

    async def find_block(self, name: BlockId) -> RpcBlock | None:
        """The block of this name; None when there is none. Raises RpcError for a tag that names nothing yet."""
        if name.hash is not None:
            return self.chain.block(name.hash)
        if name.number is not None:
            return self.chain.by_number(name.number)
        match name.tag:
            case "earliest":
                return self.chain.by_number(self.chain.genesis_number)
            case "safe" | "finalized":
                block_hash = self.chain.safe_hash if name.tag == "safe" else self.chain.finalized_hash
                block = None if block_hash == ZERO_HASH else self.chain.block(block_hash)
                if block is None:
                    raise RpcError(UNKNOWN_BLOCK, f"{name.tag} block not found")  # op-node looks for these words
                return block
        return self.chain.head

    async def find_state_block(self, name: BlockId) -> RpcBlock | None:
        """The block whose state is the one of this name."""
        return await self.find_block(name)

    async def latest(self) -> RpcBlock:
        """`latest`."""
        found = await self.find_block(LATEST)
        assert found is not None, "every chain has a head"
        return found

    async def block(self, value: Any, default: BlockId = LATEST) -> RpcBlock | None:
        """As `find`, from the JSON parameter."""
        return await self.find_block(parse_block_id(value, default))

    async def state(self, value: Any, default: BlockId = LATEST) -> tuple[Header, WorldState]:
        """As `state_of`, from the JSON parameter."""
        return await self.state_of(parse_block_id(value, default))

    async def state_of(self, name: BlockId) -> tuple[Header, WorldState]:
        """Header and state to read at; raises RpcError when the block or its state is not here."""
        found = await self.find_state_block(name)
        if found is None:
            raise RpcError(SERVER_ERROR, "header not found")
        return found.header, await self.state_after(found)

    async def state_after(self, block: RpcBlock) -> WorldState:
        """The state that a block left; raises RpcError when it is not here."""
        if block.state is not None:
            return self._wrap_state(block.state)
        if self._historical_states is not None:
            return self._wrap_state(await self._historical_states.state_after(block))
        # geth's words: tools look for "missing trie node" to say that the node is no archive.
        root = block.header.state_root.hex()
        raise RpcError(SERVER_ERROR, f"missing trie node {root} (path ) state 0x{root} is not available")

    def block_hashes(self, header: Header) -> BlockHashes:
        """The function behind BLOCKHASH for code that runs in the block of `header`."""
        return self.chain.ancestor_hashes(header.parent_hash)

    def find_transaction(self, tx_hash: bytes) -> tuple[RpcBlock, int] | None:
        """The block that holds a transaction, and its position there; None when no block does."""
        return self.chain.find_transaction(tx_hash)

    def is_included(self, transaction: Transaction) -> bool:
        """Whether a block holds it: none does, and none is searched, where its nonce is still to come."""
        state = self.chain.head.state
        if state is not None and not state.is_forked and transaction.nonce >= state.nonce(transaction.sender):
            return False
        return self.find_transaction(transaction.hash) is not None

    def find_transaction_for_caller(self, tx_hash: bytes) -> tuple[RpcBlock, int] | None:
        """As `transaction`, for an answer to the caller."""
        return self.find_transaction(tx_hash)
