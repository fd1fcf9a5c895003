"""What a process has learned about one fork endpoint. None of it is final: every restriction expires."""

from typing import Final

import msgspec

from flashblocks.wire.urls import url_origin

BATCH_SIZES: Final = (100, 10, 3, 1)
"""The sizes to try, which are the limits that providers commonly have."""
AVOID_S: Final = 30.0
"""How long other endpoints are preferred to one that failed."""
RELEARN_S: Final = 300.0


class Capabilities(msgspec.Struct):
    """Which requests an endpoint is believed to accept."""

    calls_per_batch: int = BATCH_SIZES[0]
    by_hash: bool = True
    has_proofs: bool = True
    hint_methods: tuple[str, ...] = ("eth_createAccessList", "debug_traceCall")
    """Methods that predict which state a transaction touches, cheapest first."""


class Endpoint(msgspec.Struct):
    """One of the fork's endpoints. `index` is its position among the `--fork` options."""

    index: int
    url: str
    capabilities: Capabilities = msgspec.field(default_factory=Capabilities)
    relearn_at_s: float = 0.0
    avoid_until_s: float = 0.0

    @property
    def display_name(self) -> str:
        """The endpoint's URL without the parts that may contain an API key."""
        return url_origin(self.url)

    def expire_restrictions(self, now: float) -> None:
        """Assume all capabilities again from time to time, since the error that removed one may have passed."""
        if now >= self.relearn_at_s:
            self.capabilities = Capabilities()
            self.relearn_at_s = now + RELEARN_S


def smaller_batch(calls: int) -> int:
    """Return the batch size to try after a batch of this many calls failed."""
    return next((size for size in BATCH_SIZES if size < calls), 1)
