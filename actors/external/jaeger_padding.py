"""Make a block take the room of several traces in the cluster's own Jaeger.

Jaeger's memory store counts traces, not bytes, and a block's trace is about twenty times as large as a transaction's.
The store is sized for transactions, and every block is followed by empty traces that make up the difference.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from flashblocks.tracing import names
from flashblocks.tracing.otlp_json import FAILOVERS_SUFFIX, NO_ERROR, attributes_json

SERVICE = "padding"
BLOCK_ROOT = f'"name":"{names.BLOCK}"'.encode()


class BlockCounter:
    """Counts the root spans of blocks that the conductors append to their trace files."""

    def __init__(self, cluster_dir: Path) -> None:
        self._cluster_dir = cluster_dir
        self._offsets = {path: path.stat().st_size for path in self._paths()}

    def _paths(self) -> list[Path]:
        paths = self._cluster_dir.glob("*/conductor/traces/*.jsonl")
        return [path for path in paths if not path.name.endswith(FAILOVERS_SUFFIX)]

    def count_new(self) -> int:
        """Return how many were added since the last call."""
        count = 0
        for path in self._paths():
            with suppress(OSError), path.open("rb") as file:
                offset = self._offsets.get(path, 0)
                file.seek(offset if offset <= os.fstat(file.fileno()).st_size else 0)  # otherwise it was rotated
                count += file.read().count(BLOCK_ROOT)
                self._offsets[path] = file.tell()
        return count


def empty_traces(count: int) -> dict[str, Any]:
    """Return that many traces as OTLP JSON. They are dated 1970, so that no search finds them."""
    span = {"name": SERVICE, "kind": 1, "startTimeUnixNano": "1000", "endTimeUnixNano": "1000", "status": NO_ERROR}
    spans = [{**span, "traceId": os.urandom(16).hex(), "spanId": "1" * 16, "attributes": []} for _ in range(count)]
    resource = {"attributes": attributes_json({"service.name": SERVICE})}
    return {"resourceSpans": [{"resource": resource, "scopeSpans": [{"spans": spans}]}]}
