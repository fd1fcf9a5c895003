"""The blocks that are known, and the ids under which others know them."""

from collections.abc import Iterator

from flashblocks.rollup_boost.block_state import BlockState
from flashblocks.rollup_boost.selection import ExecutionMode

BLOCKS_KEPT_MAX = 32  # six seconds of 200 ms each, which a new leader makes up at once


class BlockRegistry:
    """Blocks by our own payload id; ``current`` is that of the block being put together, empty before the first."""

    def __init__(self) -> None:
        self.current_id = b""
        self._blocks: dict[bytes, BlockState] = {}
        self._aliases: dict[bytes, bytes] = {}
        self._builder_ids: dict[bytes, bytes] = {}

    def __len__(self) -> int:
        return len(self._blocks)

    def __iter__(self) -> Iterator[BlockState]:
        return iter(self._blocks.values())

    def get(self, payload_id: bytes) -> BlockState | None:
        """The block of this id of ours."""
        return self._blocks.get(payload_id)

    def find(self, client_id: bytes) -> BlockState | None:
        """The block that a client or we ourselves know by this id."""
        return self._blocks.get(self._aliases.get(client_id, client_id))

    @property
    def current_block(self) -> BlockState | None:
        """The block being put together."""
        return self._blocks.get(self.current_id)

    def open(self, payload_id: bytes, parent_hash: bytes, mode: ExecutionMode, now: float) -> BlockState:
        """The block of this id, begun if it is new; the oldest others are forgotten when there are too many."""
        block = self._blocks.get(payload_id)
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
        """The open block on this parent of which something is promised: the only one that can be sealed there."""
        return next(
            (one for one in self if one.parent_hash == parent_hash and one.committed_count and not one.done), None
        )

    def supersede_current(self, committed: BlockState) -> None:
        """What was begun on the same parent can never be sealed: who asks for it gets the promised block."""
        current = self.current_block
        if (
            current is None
            or current is committed
            or current.parent_hash != committed.parent_hash
            or current.committed_count
        ):
            return
        current.done = True
        for client_id in [key for key, own_id in self._aliases.items() if own_id == current.payload_id]:
            self._aliases[client_id] = committed.payload_id
        self._aliases[current.payload_id] = committed.payload_id

    def add_alias(self, client_id: bytes, payload_id: bytes) -> None:
        """A client has an id of its own for this block."""
        self._aliases[client_id] = self._aliases.get(payload_id, payload_id)

    def set_builder_id(self, payload_id: bytes, client_id: bytes) -> None:
        """The builder confirmed the block, under this id."""
        self._builder_ids[payload_id] = client_id

    def builder_id(self, payload_id: bytes) -> bytes | None:
        """The builder's id of a block that it confirmed."""
        return self._builder_ids.get(payload_id)

    def check(self) -> None:
        """Assert what must hold between any two steps."""
        assert len(self) <= BLOCKS_KEPT_MAX
        for block in self:
            block.check()
        numbers = [block.number for block in self if block.committed_count and not block.done]
        assert len(numbers) == len(set(numbers)), "two open blocks of one height are promised"

    def _evict(self, payload_id: bytes) -> None:
        del self._blocks[payload_id]
        self._builder_ids.pop(payload_id, None)
        self._aliases = {alias: own_id for alias, own_id in self._aliases.items() if own_id != payload_id}
