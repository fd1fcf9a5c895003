"""The protocol version in which a leader's new flashblocks are committed.

A conductor of version 1 crashes on a block that has appended fields. So before a rollback starts one, it lowers the
version, and waits until the blocks that this conductor may have to replay are free of them.
"""

from __future__ import annotations

from typing import Any

from flashblocks.raft.node import RaftNode
from flashblocks.wire.flashblock import without_additions
from flashblocks.wire.hexadecimal import to_int
from flashblocks.wire.protocol import EXTENSIBLE_BODIES, LIMIT_PROTOCOL_METHOD, PROTOCOL

REPLAYED_BLOCKS_MAX = 16  # more than a group that is in sync can be behind


class ProtocolLimit:
    """The version that every Raft member speaks, unless an operator has asked for a lower one since the start."""

    def __init__(self, raft: RaftNode) -> None:
        self._raft = raft
        self._limit = PROTOCOL.highest

    def methods(self) -> dict[str, Any]:
        """Return the RPC handlers by method name."""
        return {LIMIT_PROTOCOL_METHOD: self._set_limit}

    def version(self) -> int:
        """Return the version for new flashblocks."""
        return min(self._limit, self._raft.protocol_version())

    async def _set_limit(self, version: Any) -> bool:
        """Commit no newer fields than those of *version*, and return whether the recent blocks have none."""
        self._limit = max(PROTOCOL.lowest, to_int(version))
        if self._limit >= EXTENSIBLE_BODIES:
            return True
        state = self._raft.replicated_state
        entries = [entry for block in state.sealed_blocks[-REPLAYED_BLOCKS_MAX:] for entry in block.entries]
        entries += state.open_block.entries if state.open_block else ()
        return all(without_additions(entry.body) == entry.body for entry in reversed(entries))
