"""The figure with which every report of a failover begins: the duration of its root span."""

PAUSE = "failover pause"
PAUSE_MEANING = "from the last flashblock to the new leader's first"


def format_pause(took_ms: float) -> str:
    """Format a failover's duration, with its name."""
    return f"{PAUSE} {took_ms:.1f} ms"


def format_silence(silence_ms: float, interval_ms: float | None) -> str:
    """Format the longest time that subscribers had no flashblock, which may far exceed a failover's duration."""
    normally = "" if interval_ms is None else f" (normally {interval_ms:.0f} ms)"
    return f"longest silence {silence_ms:.0f} ms{normally}"
