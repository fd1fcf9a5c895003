"""The figure with which every report of a failover begins: the duration of its root span."""

PAUSE = "failover pause"
PAUSE_MEANING = "from the last flashblock to the new leader's first"


def format_pause(took_ms: float) -> str:
    """Format a failover's duration, with its name."""
    return f"{PAUSE} {took_ms:.1f} ms"
