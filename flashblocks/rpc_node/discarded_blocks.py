"""What an rpc-node knows about the blocks that rewinds have discarded.

Execution clients apply a rewind at different times, and serve the discarded blocks until then. How the node keeps those
out depends on what it had above the rewind's target:

- Blocks that it saw streamed before the rewind: it remembers their hashes.
- No blocks: it cannot recognise the discarded ones, so it holds back all imports above the target.
- Blocks from its disk or from a client: they may be the replacements, so the rewind stays unverified.
"""

from flashblocks.wire.frames import RewindFrame

MAX_REWOUND_HASHES = 1024  # of earlier rewinds; the depth of a rewind limits those of the newest
# Stream silence after which rewound hashes are pruned, since the same blocks may have been rebuilt.
REWOUND_HASHES_S_MAX = 10.0
SLOW_REWIND_S_MAX = 300.0  # the same, until the stream has resumed: the execution clients may still be rewinding


class DiscardedBlocks:
    """Recognises discarded blocks. `block_hash in discarded` tells whether a block is known to be one.

    Attributes:
        epoch: The leader epoch of the newest rewind.
        era: The era that the newest rewind began.
        unverified: A rewind to a local block below the head, while it is unknown whether the blocks above it are the
            old ones.
    """

    def __init__(self) -> None:
        self.epoch = 0
        self.era = 0
        self.unverified: RewindFrame | None = None
        self._parents: dict[bytes, bytes | None] = {}  # by the hash of each discarded block, oldest first
        self._silence_s_max = REWOUND_HASHES_S_MAX
        self._held: RewindFrame | None = None
        self._held_until = 0.0
        self._client_heads: dict[str, int] = {}

    def __contains__(self, block_hash: bytes) -> bool:
        return block_hash in self._parents

    def add(self, block_hash: bytes, parent_hash: bytes | None) -> None:
        """Remember a discarded block."""
        self._parents[block_hash] = parent_hash

    def hold_imports(self, now: float, rewind: RewindFrame) -> None:
        """Hold back the clients' blocks above this rewind's target.

        The hold ends once the new chain is known to have a sealed block above the target, or after `SLOW_REWIND_S_MAX`.
        """
        self._held = rewind
        self._held_until = now + SLOW_REWIND_S_MAX
        self._client_heads.clear()

    def is_held(self, now: float, number: int) -> bool:
        """Return whether a client's block at this height is held back."""
        return self._held is not None and number > self._held.number and now < self._held_until

    def on_rewind(self, rewind: RewindFrame) -> None:
        """Record a rewind that is newer than all before it."""
        self.epoch, self.era = rewind.epoch, rewind.era
        self._held = None
        self._silence_s_max = SLOW_REWIND_S_MAX
        self._parents = dict(list(self._parents.items())[-MAX_REWOUND_HASHES:])

    def on_buffered(self, epoch: int, parent_hash: bytes) -> None:
        """Accept the blocks that the chain builds on again. A block with the same transactions has the same hash."""
        ancestor = parent_hash if epoch >= self.epoch else None
        while ancestor is not None:
            ancestor = self._parents.pop(ancestor, None)

    def on_appended(self, epoch: int) -> None:
        """Record that a flashblock of `epoch` was executed on top of the local blocks."""
        self._silence_s_max = REWOUND_HASHES_S_MAX
        if self.unverified is not None and epoch >= self.unverified.epoch:
            self.unverified = None

    def on_streamed_seal(self, epoch: int, number: int) -> None:
        """Record that, according to the stream, the leader of `epoch` has a sealed block `number`."""
        if self._held is not None and epoch >= self._held.epoch and number > self._held.number:
            self._held = None

    def on_client_head(self, source: str, number: int) -> None:
        """Record a client's head. Only the new chain grows, and its blocks need not have flashblocks."""
        if self._held is not None and number > max(self._held.number, self._client_heads.get(source, number)):
            self._held = None
        self._client_heads[source] = number

    def on_new_head(self, block_hash: bytes) -> None:
        """Record that this block is the local head, even if it was discarded before."""
        self._parents.pop(block_hash, None)

    def on_state_synced(self) -> None:
        """Record that the node has replaced its whole chain."""
        self.unverified = self._held = None

    def on_silence(self, silence_s: float) -> None:
        """Forget the hashes if the stream has been silent for too long."""
        if silence_s > self._silence_s_max:
            self._parents.clear()
