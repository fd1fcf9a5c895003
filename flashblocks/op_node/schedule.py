"""When to start and when to seal a block (op-node, rollup/sequencing/sequencer.go). Times are Unix seconds."""

from typing import Final

SEALING_DURATION_S: Final = 0.050
"""How long before its timestamp a block is sealed, to leave time for the commit and the insert."""


def build_start_time(now: float, time_s: float, block_time_s: float) -> float:
    """Return when to start the block due at `time_s`: immediately, but at most one block time in advance."""
    return max(now, time_s - block_time_s)


def seal_start_time(now: float, time_s: float, sealing_duration_s: float = SEALING_DURATION_S) -> float:
    """Return when to seal the block due at `time_s`: shortly before then, or immediately if the chain is behind."""
    return max(now, time_s - sealing_duration_s)


def skip_missed_slots(now: float, time_ms: int, step_ms: int) -> int:
    """Return the first of the slots `time_ms`, `time_ms + step_ms`, … that ends after `now`, in Unix milliseconds."""
    return time_ms + max(0, int((now * 1000 + step_ms - time_ms) // step_ms)) * step_ms
