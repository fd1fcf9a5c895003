"""Registry of recent blocks and of the payload ids that the execution clients use for them."""

from collections.abc import Iterator

from flashblocks.rollup_boost.block_state import BlockState
from flashblocks.rollup_boost.selection import ExecutionMode

BLOCKS_KEPT_MAX = 32  # about six seconds of 200 ms blocks, which a new leader builds in one burst to catch up


class BlockRegistry:
    """Recent blocks by locally computed payload id. `current_id` is the block being built; empty before the first."""

    def __init__(self) -> None:
        self.current_id = b""
        self._blocks: dict[bytes, BlockState] = {}
        self._aliases: dict[bytes, bytes] = {}
        self._builder_ids: dict[bytes, bytes] = {}

    def __len__(self) -> int:
        return len(self._blocks)

    def __iter__(self) -> Iterator[BlockState]:
        return iter(self._blocks.values())

    def __reversed__(self) -> Iterator[BlockState]:
        return reversed(self._blocks.values())

    def unsettled(self) -> list[BlockState]:
        """Return the blocks that are not settled, oldest first; usually one or two."""
        return [block for block in self if not block.is_settled]

    def get(self, payload_id: bytes) -> BlockState | None:
        """Return the block with this locally computed payload id."""
        return self._blocks.get(payload_id)

    def find(self, client_id: bytes) -> BlockState | None:
        """Return the block with this payload id, which may be a client's id or the locally computed one."""
        return self.get(self._aliases.get(client_id, client_id))

    @property
    def current_block(self) -> BlockState | None:
        """The block being built, if any."""
        return self._blocks.get(self.current_id)

    def open(self, payload_id: bytes, parent_hash: bytes, mode: ExecutionMode, now: float) -> BlockState:
        """Return the block with this id, creating it if necessary and evicting the oldest beyond the limit."""
        block = self.get(payload_id)
        if block is None:
            block = self._blocks[payload_id] = BlockState(
                payload_id, parent_hash, mode=mode, opened_s=now, last_flashblock_s=now
            )
            for old in [key for key in self._blocks if key not in (payload_id, self.current_id)]:
                self._blocks[old].release_caches()
                if len(self._blocks) > BLOCKS_KEPT_MAX:
                    self._evict(old)
        return block

    def committed_child_of(self, parent_hash: bytes) -> BlockState | None:
        """Return the open block on this parent that can be resumed. No other child can be sealed."""
        return next((one for one in self if one.parent_hash == parent_hash and one.is_resumable and not one.done), None)

    def supersede_current(self, committed: BlockState) -> None:
        """Abandon the current block if `committed` has the same parent, and redirect its payload ids to `committed`.

        The abandoned block can never be sealed, so getPayload for it returns the committed block.
        """
        current = self.current_block
        if (
            current is None
            or current is committed
            or current.parent_hash != committed.parent_hash
            or current.committed_count
            or not committed.is_resumable
        ):
            return
        current.done = True
        for client_id in [key for key, own_id in self._aliases.items() if own_id == current.payload_id]:
            self._aliases[client_id] = committed.payload_id
        self._aliases[current.payload_id] = committed.payload_id

    def add_alias(self, client_id: bytes, payload_id: bytes) -> None:
        """Register a client's own payload id for a block."""
        self._aliases[client_id] = self._aliases.get(payload_id, payload_id)

    def set_builder_id(self, payload_id: bytes, client_id: bytes) -> None:
        """Record the payload id with which the builder confirmed the block."""
        self._builder_ids[payload_id] = client_id

    def builder_id(self, payload_id: bytes) -> bytes | None:
        """Return the builder's payload id for a block, or None if the builder has not confirmed it."""
        return self._builder_ids.get(payload_id)

    def check(self) -> None:
        """Assert the invariants that hold between steps."""
        assert len(self) <= BLOCKS_KEPT_MAX
        for block in self:
            block.check()
        numbers = [block.number for block in self if block.committed_count and not block.done]
        assert len(numbers) == len(set(numbers)), "two open blocks at one height have committed flashblocks"

    def _evict(self, payload_id: bytes) -> None:
        del self._blocks[payload_id]
        self._builder_ids.pop(payload_id, None)
        self._aliases = {alias: own_id for alias, own_id in self._aliases.items() if own_id != payload_id}
