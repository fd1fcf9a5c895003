"""The parameter of `flashblocks_requestSeal`, with which an rpc-node asks for a development chain's blocks.

Blocks on demand also extend the Engine API. Upstream's binaries support none of this.

- With the attribute `requiredTx`, the builder waits for that transaction. If it does not arrive within 200 ms, an
  ordinary block opens instead.
- The attribute `dueMs` says when the block is due in real time, once the chain's clock has been shifted. The schedule
  and the simulated L1 follow it, and health checks count from a head's arrival instead of its timestamp.
- `sealed: true` in the response to `engine_getPayload` means that committing the flashblock has sealed the block.
"""

from typing import Any, Final

import msgspec

from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes, to_int, to_object

SEAL_METHOD: Final = "flashblocks_requestSeal"
FLUSH_METHOD: Final = "flashblocks_flushTransaction"
"""Asks a development chain's builder to publish a transaction, given by hash, ahead of the next flashblock's time."""
REQUEST_LIFETIME_S: Final = 1.0
"""How long an op-node follows a request that is not repeated."""
REPEAT_S: Final = REQUEST_LIFETIME_S / 4
TIMESTAMP_BITS: Final = 40
"""Beyond the year 36,000, and small enough for a float to hold the milliseconds exactly."""
ON_DEMAND_PREFIX: Final = b"ondemand"
"""Begins the parent beacon block root of a block that was requested before it opened, and is a single flashblock.

The mark is in the block, so that every component can tell from the attributes or from the flashblock alone.
On any chain but a development chain, the root comes from L1 and the mark means nothing.
"""


class SealRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A height and a time for the chain to reach now. Both are absolute, so a repeated request does nothing more.

    Attributes:
        era: The rewind counter. A request from before a rewind does not apply after it.
        number: Blocks up to this height are sealed without waiting for their slots.
        timestamp: The Unix time of block `number`, or of the next block if that one is sealed; 0 means any time.
        interval_s: The time between the blocks up to `number`.
        single_flashblock: Whether those of these blocks that are not open yet are built as one flashblock each.
        required_tx: The hash of the transaction that block `number` is requested for, or empty. Such a request is
            tried once. It is void if the block has already been started, or if the builder cannot include it.
        deposits: Raw deposits to force into the block with `timestamp`. A rewind drops those that are merely queued,
            so this is how they get into the first block after one.
    """

    era: int
    number: int = 0
    timestamp: int = 0
    interval_s: int = 0
    single_flashblock: bool = False
    required_tx: bytes = b""
    deposits: tuple[bytes, ...] = ()

    def timestamp_of(self, number: int) -> int:
        """Return the requested Unix time of block `number`."""
        return self.timestamp - max(0, self.number - number) * self.interval_s

    def covers(self, number: int, timestamp: int) -> bool:
        """Return whether block `number` is requested, given its timestamp or, before it opens, its parent's."""
        return number <= self.number or timestamp < self.timestamp

    def to_json(self) -> dict[str, Any]:
        """Serialize the request."""
        return {
            "era": quantity(self.era),
            "number": quantity(self.number),
            "timestamp": quantity(self.timestamp),
            "interval": quantity(self.interval_s),
            "singleFlashblock": self.single_flashblock,
            "requiredTx": data(self.required_tx) if self.required_tx else None,
            "deposits": list(map(data, self.deposits)),
        }

    @classmethod
    def from_json(cls, obj: Any) -> SealRequest:
        """Parse a request. Raises WireError."""
        fields = to_object(obj, "request")
        if not isinstance(deposits := fields.get("deposits", []), list):
            raise WireError("deposits: expected an array of raw transactions")
        return cls(
            era=to_int(fields.get("era"), "era", 5),
            number=to_int(fields.get("number"), "number", 64),
            timestamp=to_int(fields.get("timestamp"), "timestamp", TIMESTAMP_BITS),
            interval_s=to_int(fields.get("interval"), "interval", TIMESTAMP_BITS),
            single_flashblock=fields.get("singleFlashblock") is True,
            required_tx=to_bytes(fields["requiredTx"], 32, "requiredTx") if fields.get("requiredTx") else b"",
            deposits=tuple(map(to_bytes, deposits)),
        )
