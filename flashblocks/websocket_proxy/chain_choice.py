"""Which chain a proxy follows if it has no genesis, and so knows only what its upstreams name."""

from collections.abc import Sequence
from typing import Final

from flashblocks.wire.chain_identity import UNKNOWN_CHAIN, ChainIdentity

MAJORITY_WAIT_S: Final = 0.5
"""How long the first upstream that names a chain waits for a majority of the upstreams to name one."""


class ChainChoice:
    """Follows the chain that most upstreams name, so that one wrong address cannot change it.

    A majority may later name another genesis, as when a development chain is created anew, but not another chain id.
    """

    def __init__(self) -> None:
        self.chain = UNKNOWN_CHAIN
        self._has_majority = False
        self._named: dict[str, ChainIdentity] = {}  # the latest, by URL
        self._first_named_at: float | None = None

    def on_named(self, url: str, named: ChainIdentity, urls: Sequence[str], now: float) -> None:
        """Record the chain that one of the upstreams `urls` has named in its handshake."""
        self._named[url] = named
        if not named:
            return
        if self._first_named_at is None:
            self._first_named_at = now
        known = [each for each in map(self._named.get, urls) if each]
        support = {each: sum(not each.conflicts_with(other) for other in known) for each in known}
        best = max(support, key=support.__getitem__, default=named)
        if 2 * support.get(best, 0) > len(urls):
            if not (self._has_majority and ChainIdentity(best.chain_id).conflicts_with(self.chain)):
                self.chain = best
                self._has_majority = True
        elif not self.chain and now - self._first_named_at >= MAJORITY_WAIT_S:
            self.chain = best

    def accepts(self, url: str) -> bool:
        """Return whether an upstream belongs to the chosen chain. One that names no chain is taken to."""
        named = self._named.get(url)
        return not named or (bool(self.chain) and not named.conflicts_with(self.chain))
