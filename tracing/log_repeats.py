"""A limit on repeated warnings and errors, so that a lasting failure neither floods the log nor takes the CPU."""

import re
import sys
import time
import traceback
from collections.abc import Callable
from functools import lru_cache
from typing import Any, ClassVar

import msgspec
import structlog

WINDOW_S = 60.0
LINES_PER_WINDOW_MAX = 100
TRACEBACK_INTERVAL_S = 3600.0
KINDS_MAX = 1024
KIND_LENGTH_MAX = 100
NUMBER = re.compile(r"\d\w*")


class _Repeats(msgspec.Struct):
    """What was logged of one kind of event."""

    window_ends_at: float = float("-inf")
    next_traceback_at: float = float("-inf")
    lines: int = 0
    suppressed: int = 0


class RepeatLimiter:
    """A structlog processor that limits the lines and tracebacks of each kind of warning or error.

    Exceptions are of one kind if their type is the same, and they were raised and caught at the same places. Other
    events are if their texts differ only in numbers. The first line after a gap has the count as `suppressed`.
    """

    suppressed_in_process: ClassVar[int] = 0

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._repeats_of: Callable[[tuple[object, ...]], _Repeats] = lru_cache(KINDS_MAX)(lambda _kind: _Repeats())

    def __call__(self, _logger: Any, _method: str, event: structlog.typing.EventDict) -> structlog.typing.EventDict:
        """Return the event, possibly without its traceback, or raise `DropEvent`."""
        error = _exception_of(event.get("exc_info"))
        if error is None and event["level"] not in ("warning", "error"):
            return event
        now = self._clock()
        repeats = self._repeats_of(_kind(str(event.get("event")), error))
        if now >= repeats.window_ends_at:
            repeats.window_ends_at = now + WINDOW_S
            repeats.lines = 0
        repeats.lines += 1
        if repeats.lines == 1 and now >= repeats.next_traceback_at:
            repeats.next_traceback_at = now + TRACEBACK_INTERVAL_S
        elif error is not None:
            del event["exc_info"]
            event.setdefault("error", f"{type(error).__name__}: {error}")
        if repeats.lines > LINES_PER_WINDOW_MAX:
            repeats.suppressed += 1
            RepeatLimiter.suppressed_in_process += 1
            raise structlog.DropEvent
        if repeats.suppressed:
            event["suppressed"] = repeats.suppressed
            repeats.suppressed = 0
        return event


def _exception_of(exc_info: Any) -> BaseException | None:
    if isinstance(exc_info, tuple):
        exc_info = exc_info[1]
    if isinstance(exc_info, BaseException):
        return exc_info
    return sys.exception() if exc_info else None


def _kind(text: str, error: BaseException | None) -> tuple[object, ...]:
    if error is None or error.__traceback__ is None:
        return type(error), NUMBER.sub("", text[:KIND_LENGTH_MAX])
    places = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_tb(error.__traceback__)]
    return type(error), places[0], places[-1]
