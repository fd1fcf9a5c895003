"""The two figures of a failover: the subscribers' silence, and the pause that is the duration of its root span."""

from collections.abc import Iterable

PAUSE = "failover pause"
PAUSE_MEANING = "from the last commit to the new leader's first"
PAUSE_EXCEEDS_SILENCE = "the silence is shorter: a flashblock was still on its way to subscribers"


def format_pause(took_ms: float) -> str:
    """Format a failover's duration, with its name."""
    return f"{PAUSE} {took_ms:.1f} ms"


def is_delay(silence_ms: float, interval_ms: float | None) -> bool:
    """Return whether a silence, in whole milliseconds, is longer than the time between two flashblocks."""
    return interval_ms is None or round(silence_ms) > round(interval_ms)


def format_silence(silence_ms: float, interval_ms: float | None) -> str:
    """Format the longest time that subscribers had no flashblock, which may far exceed a failover's duration."""
    text = f"longest silence {silence_ms:.0f} ms"
    if not is_delay(silence_ms, interval_ms):
        return f"{text}: no delay for subscribers (flashblocks are {interval_ms:.0f} ms apart)"
    return text if interval_ms is None else f"{text} (normally {interval_ms:.0f} ms)"


def format_cost(pauses_ms: Iterable[float], silence_ms: float | None, interval_ms: float | None) -> str:
    """Format the longest silence or, if that was not measured, each pause, on one line."""
    return ", ".join(map(format_pause, pauses_ms)) if silence_ms is None else format_silence(silence_ms, interval_ms)


def explain_pause(took_ms: float, silence_ms: float | None) -> list[str]:
    """Return the lines that give a failover's pause, and say how it can be longer than the silence."""
    is_longer = silence_ms is not None and round(took_ms) > round(silence_ms)
    return [f"{format_pause(took_ms)}, {PAUSE_MEANING}", *([f"  {PAUSE_EXCEEDS_SILENCE}"] if is_longer else [])]
