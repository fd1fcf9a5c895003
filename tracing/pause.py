"""The figure with which every report of a failover begins: the duration of its root span."""

from collections.abc import Iterable

PAUSE = "failover pause"
PAUSE_MEANING = "from the last flashblock to the new leader's first"


def format_pause(took_ms: float) -> str:
    """Format a failover's duration, with its name."""
    return f"{PAUSE} {took_ms:.1f} ms"


def format_silence(silence_ms: float, interval_ms: float | None) -> str:
    """Format the longest time that subscribers had no flashblock, which may far exceed a failover's duration."""
    normally = "" if interval_ms is None else f" (normally {interval_ms:.0f} ms)"
    return f"longest silence {silence_ms:.0f} ms{normally}"


def format_cost(pauses_ms: Iterable[float], silence_ms: float | None, interval_ms: float | None) -> str:
    """Format each pause and, if it was measured, the longest silence, on one line."""
    silences = [] if silence_ms is None else [format_silence(silence_ms, interval_ms)]
    return ", ".join([*map(format_pause, pauses_ms), *silences])
