"""The live chain that a fork continues, as in the `forked` entry of its genesis."""

from collections.abc import Mapping
from typing import Any

import msgspec


class ForkOrigin(msgspec.Struct, frozen=True, rename="camel"):
    """What a fork must know of its live chain to keep the transactions of the two apart."""

    chain_id: int
    requires_replay_protection: bool = False
    """Whether the fork rejects transactions without a chain id, which would also be valid on the live chain."""

    @staticmethod
    def from_genesis(genesis: Mapping[str, Any]) -> ForkOrigin | None:
        """Read a genesis or `chain.json`. Return None if the chain is no fork; raise ValueError if it is malformed."""
        found: ForkOrigin | None = msgspec.convert(genesis.get("forked"), ForkOrigin | None)
        return found
