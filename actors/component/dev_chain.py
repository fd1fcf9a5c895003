"""What tells a component that its chain is a development chain, and how old such a chain's head is.

The fact is `devChain` in the genesis config. The setting `rewindable` says the same to a component that has no genesis,
or whose genesis lacks the key; without it, rollup-boost asks its fallback EL.
Only actors know it: they give their cores another clock, or other times.
"""

from collections.abc import Hashable
from typing import Any

from flashblocks.wire.genesis_outline import read_json_outline


def is_dev_genesis(genesis: Any) -> bool:
    """Return whether a parsed genesis is that of a development chain."""
    config = genesis.get("config") if isinstance(genesis, dict) else None
    return isinstance(config, dict) and config.get("devChain") is True


def is_dev_genesis_file(path: str) -> bool:
    """Return whether the file is a development chain's genesis; False if it is missing or is something else."""
    try:
        return is_dev_genesis(read_json_outline(path))
    except OSError, ValueError:
        return False


class HeadArrival:
    """When a head was first seen. That is its age on a development chain, whose timestamps may be years off."""

    def __init__(self) -> None:
        self._head: Hashable = None
        self._seen_at = 0.0

    def seen_at(self, head: Hashable, now: float) -> float:
        """Record the head, given by number or hash, and return when it was first seen."""
        if head != self._head:
            self._head = head
            self._seen_at = now
        return self._seen_at
