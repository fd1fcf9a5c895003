"""Calls of the Engine API whose caller names no trace, as upstream's op-node: the payload says which block's they are.

Every flashblock's frame names its payload and its trace. A call that comes before the first of them – the forkchoice
update that begins the block – waits for it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Any

from flashblocks.tracing.context import TraceContext
from flashblocks.wire.hexadecimal import WireError, to_bytes

PAYLOADS_TRACKED_MAX = 64
PAYLOAD_ID_BYTES = 8
HASH_BYTES = 32


class PayloadTraces:
    """Which trace belongs to a payload id or a block hash, for the newest of them."""

    def __init__(self) -> None:
        self._roots: OrderedDict[bytes, TraceContext] = OrderedDict()
        self._waiting: OrderedDict[bytes, list[Callable[[TraceContext], None]]] = OrderedDict()

    def register(self, root: TraceContext, *payloads: bytes) -> None:
        """These are of that trace."""
        for payload in payloads:
            if payload not in self._roots:
                self._roots[payload] = root
                _evict_oldest(self._roots)
            for record in self._waiting.pop(payload, ()):
                record(root)

    def when_known(self, payload: bytes, record: Callable[[TraceContext], None]) -> None:
        """Have a call about this payload recorded as soon as its trace is known."""
        root = self._roots.get(payload)
        if root is not None:
            record(root)
            return
        self._waiting.setdefault(payload, []).append(record)
        _evict_oldest(self._waiting)


def payload_key(params: Sequence[Any], response: Any) -> bytes:
    """The payload id or block hash that a call is about; empty for a call that is about none."""
    first, started_id = params[0] if params else None, response.get("payloadId") if isinstance(response, dict) else None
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


def _evict_oldest(kept: OrderedDict[bytes, Any]) -> None:
    if len(kept) > PAYLOADS_TRACKED_MAX:
        kept.popitem(last=False)
