"""Read the waits in a transaction's trace, and decide which cause explains most of its time."""

import itertools
from collections.abc import Sequence

from flashblocks.tracing import names
from flashblocks.tracing.hops import hop_durations
from flashblocks.tracing.reader import Span, covered_s
from flashblocks.tracing.waits import DELAYED_S

CAUSES = (
    *(names.SOCKET_QUEUE, names.NONCE_GAP, names.LOW_FEE_CAP, names.FAILOVER),
    *(names.NO_FLASHBLOCKS, names.SLOW_PEER, names.FULL_FLASHBLOCKS),
)
"""A moment with several causes belongs to the first of them, which would have delayed the transaction by itself."""


def find_waits(spans: Sequence[Span]) -> list[Span]:
    """Return the waits of a trace in the order of their starts."""
    return sorted((span for span in spans if wait_cause(span)), key=lambda span: span.start)


def wait_cause(span: Span) -> str:
    """Return the cause of a wait, or "" for any other span. Stored spans of earlier releases lack the attribute."""
    implied = names.FAILOVER if span.stage == names.FAILOVER_WAIT else names.SLOW_PEER * (names.PEER in span.attributes)
    return str(span.attributes.get(names.WAIT_CAUSE, implied))


def main_cause(spans: Sequence[Span]) -> str | None:
    """Return why the transaction of a trace, root first, was delayed, or None if it was not.

    That is the cause with the most time, or else the longest hop, such as "slow hop commit". A rejected or dropped
    transaction lacks the hops.
    """
    root = spans[0]
    if root.name != names.SEND or root.parent_id:
        return None
    waits: list[Span] = []
    seconds = dict.fromkeys(CAUSES, 0.0)
    for is_estimate, cause in itertools.product((False, True), CAUSES):
        own = (span for span in spans if wait_cause(span) == cause)
        waits += (span for span in own if (names.WAIT_ESTIMATED in span.attributes) == is_estimate)
        seconds[cause] += covered_s(waits, root.start, root.end) - sum(seconds.values())
    explained_s = sum(seconds.values())
    if root.seconds - explained_s >= max(DELAYED_S, explained_s):
        hops = hop_durations(root, spans)
        return None if root.error else f"slow hop {max(hops, key=hops.__getitem__)}"
    return max(seconds, key=seconds.__getitem__) if explained_s else None
