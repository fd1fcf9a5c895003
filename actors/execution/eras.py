"""An execution client's era, which counts the chain's rewinds, and what a new era means for its pool."""

from collections.abc import Callable, Container

from flashblocks.wire.payload_id import is_earlier_era
from flashblocks.wire.transactions import UNKNOWN_ERA

EARLY_TRANSACTIONS_MAX = 16_384  # further ones are dropped at the new era, and wait until the ingress resends them


class Eras:
    """The eras of an ordinary chain, whose transactions survive a rewind."""

    def __init__(self) -> None:
        self.current = UNKNOWN_ERA

    def enter(self, era: int) -> None:
        """Record the era of the newest payload or rewind."""
        self.current = era

    def accepts(self, tx_hash: bytes, era: int) -> bool:
        """Return whether the pool takes a transaction that was forwarded in this era."""
        return True


class DevChainEras(Eras):
    """The eras of a development chain, where a rewind drops the transactions that were sent before it.

    The ingress may learn of a rewind before this client does. What it forwards meanwhile is *early*: it belongs to the
    next era, and so survives the rewind's arrival here.

    Args:
        drop_all_except: Drops the pending transactions, except those with the given hashes.
    """

    def __init__(self, drop_all_except: Callable[[Container[bytes]], None]) -> None:
        super().__init__()
        self._drop_all_except = drop_all_except
        self._early: dict[bytes, int] = {}  # the era of each early transaction, by hash

    def enter(self, era: int) -> None:
        """Record the era, and drop the transactions of other eras if it has changed."""
        has_changed = self.current not in (UNKNOWN_ERA, era)
        self.current = era
        if has_changed:
            kept = {tx_hash for tx_hash, forwarded_in in self._early.items() if forwarded_in == era}
            self._early.clear()
            self._drop_all_except(kept)

    def accepts(self, tx_hash: bytes, era: int) -> bool:
        """Reject a transaction of an earlier era. A client that does not know its era adopts the transaction's."""
        if self.current == UNKNOWN_ERA:
            self.current = era
        if is_earlier_era(self.current, era) and len(self._early) < EARLY_TRANSACTIONS_MAX:
            self._early[tx_hash] = era
        return not is_earlier_era(era, self.current)
