"""Find the block trace for Engine API calls that carry no traceparent, such as those of upstream's op-node.

Every flashblock frame names its payload and its trace. A call that precedes the first flashblock, such as the
forkchoice update that starts the block, is recorded once that frame arrives.
"""

from collections.abc import Callable, Sequence
from typing import Any

from flashblocks.tracing.context import TraceContext
from flashblocks.wire.bounded_dict import BoundedDict
from flashblocks.wire.hexadecimal import WireError, to_bytes

PAYLOADS_TRACKED_MAX = 64
PAYLOAD_ID_BYTES = 8
HASH_BYTES = 32


class PayloadTraces:
    """Maps recent payload ids and block hashes to their traces."""

    def __init__(self) -> None:
        self._roots = BoundedDict[bytes, TraceContext](PAYLOADS_TRACKED_MAX)
        self._waiting = BoundedDict[bytes, list[Callable[[TraceContext], None]]](PAYLOADS_TRACKED_MAX)

    def register(self, root: TraceContext, *payloads: bytes) -> None:
        """Associate payload ids or block hashes with a trace, and run the callbacks that were waiting for them."""
        for payload in payloads:
            if payload not in self._roots:
                self._roots[payload] = root
            for record in self._waiting.pop(payload, ()):
                record(root)

    def when_known(self, payload: bytes, record: Callable[[TraceContext], None]) -> None:
        """Call `record` with the payload's trace, immediately or as soon as the trace is known."""
        root = self._roots.get(payload)
        if root is not None:
            record(root)
            return
        self._waiting.setdefault(payload, []).append(record)


def payload_key(params: Sequence[Any], response: Any) -> bytes:
    """Return the payload id or block hash that an Engine API call refers to, or b"" if there is none."""
    first = params[0] if params else None
    started_id = response.get("payloadId") if isinstance(response, dict) else None
    try:
        if started_id is not None:
            return to_bytes(started_id, PAYLOAD_ID_BYTES)
        if isinstance(first, str):
            return to_bytes(first, PAYLOAD_ID_BYTES)
        if isinstance(first, dict):
            return to_bytes(first.get("blockHash") or first.get("headBlockHash"), HASH_BYTES)
    except WireError:
        pass
    return b""
