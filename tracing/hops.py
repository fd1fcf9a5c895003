"""Divide a trace's total time among its hops."""

from collections.abc import Iterable

from flashblocks.tracing import names
from flashblocks.tracing.reader import Span, covered_s

RECEIVE = "receive"
"""The time before a transaction's admission, which has no span: the rpc-node batches, decodes and forwards it."""
REST = "rest"
"""The time that no hop covers: network, queues between processes, and waiting."""

STAGES: dict[str, tuple[str, ...]] = {
    names.SEND: (
        *(names.ADMIT, names.POOL, names.INCLUDE),
        *(names.VALIDATE, names.COMMIT, names.FAN_OUT, names.PRECONFIRM),
    ),
    names.BLOCK: (
        *(names.FORKCHOICE_UPDATED, names.BUILD, names.APPLY, names.VALIDATE, names.COMMIT, names.PUBLISH),
        *(names.FAN_OUT, names.PENDING, names.GET_PAYLOAD, names.COMMIT_PAYLOAD, names.SEAL, names.IMPORT),
        names.NEW_PAYLOAD,
    ),
    names.FAILOVER: (
        *(names.STILL_LEADING, names.DETECT, names.ELECT, names.LEADERSHIP_TRANSFER),
        *(names.CLAIM, names.CATCH_UP, names.RESUME, names.FIRST_FLASHBLOCK),
    ),
}
"""The stages that are hops, in order, by the name of the root span."""


def hop_name(stage: str) -> str:
    """Return a stage's name without its prefix: `pool` for `transaction pool`, `getPayload` for `engine_getPayload`."""
    return stage.replace("_", " ", 1).partition(" ")[2]


def hop_durations(root: Span, spans: Iterable[Span]) -> dict[str, float]:
    """Return the seconds of each hop that the trace has, and last of `REST`. Time outside the root does not count.

    A moment in which two hops run belongs to the later one, so the result adds up to the root's duration. A block is
    the exception: its hops work on different flashblocks at once, and each keeps all of its time.
    """
    by_stage: dict[str, list[Span]] = {}
    for span in spans:
        by_stage.setdefault(span.stage, []).append(span)
    hops: dict[str, float] = {}
    later: list[Span] = []
    later_s = 0.0
    for stage in reversed(STAGES.get(root.name, ())):
        if stage in by_stage:
            later += by_stage[stage]
            together_s = covered_s(later, root.start, root.end)
            own_s = covered_s(by_stage[stage], root.start, root.end)
            hops[hop_name(stage)] = own_s if root.name == names.BLOCK else max(0.0, together_s - later_s)
            later_s = together_s
    if names.ADMIT in by_stage:
        hops[RECEIVE] = min(root.seconds, max(0.0, min(span.start for span in later) - root.start))
    return {**dict(reversed(hops.items())), REST: max(0.0, root.seconds - later_s - hops.get(RECEIVE, 0.0))}
