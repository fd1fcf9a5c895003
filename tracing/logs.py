"""Structured logging: one JSON object per line, with the same keys for every actor.

A component writes to `<log_dir>/<component>-<group>.jsonl`; a process that runs without Ray also writes to stderr.
Logging only enqueues the line (`log_sinks`). Files are rotated, and one previous file is kept as `….jsonl.1`.
"""

import logging
import re
import sys
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import orjson
import structlog

from flashblocks.tracing.context import parse_frame_context, transaction_root
from flashblocks.tracing.log_repeats import RepeatLimiter
from flashblocks.tracing.log_sinks import file_queue, queue_standard_streams, reserve_standard_descriptors, stream_queue
from flashblocks.tracing.sink_queue import Sink
from flashblocks.wire.urls import redact_secrets

LINE_BYTES_MAX = 32 * 1024
SHORTENED_LENGTH = 1024  # characters kept at each end of each value in an oversized line
SUMMARY_LENGTH_MAX = 300
COLLECTOR_WARNING_INTERVAL_S = 60.0
TX_HASH = re.compile("0x[0-9a-fA-F]{64}")
JSON_INTEGER_BITS_MAX = 63
LOGGER_CLASS_NAME = "OwnLogger"
LEVELS = {"debug": 10, "info": 20, "warning": 30, "error": 40}

Logger = structlog.typing.FilteringBoundLogger


def get_logger(
    component: str, group: int, *, log_dir: Path | None = None, level: str = "info", stderr: bool = False
) -> Logger:
    """Create the logger of one component, bound to its name and group.

    Without `log_dir` it writes only to stderr. `level` is a key of `LEVELS`; events below it cost almost nothing.
    """
    reserve_standard_descriptors()
    queues = [] if log_dir is None else [file_queue(log_dir / f"{component}-{group}.jsonl")]
    if stderr or log_dir is None:
        queues.append(stream_queue(Sink.STDERR))

    def enqueue(_logger: Any, _method: str, event: structlog.typing.EventDict) -> bytes:
        line = _encode(event) + b"\n"
        if b"@" in line:
            line = redact_secrets(line.decode()).encode()
        for queue in queues:
            queue.put(line)
        return line

    warnings = _LastWarning()
    filtering = structlog.make_filtering_bound_logger(LEVELS[level])
    logger: Logger = structlog.wrap_logger(
        structlog.ReturnLogger(),
        processors=[
            structlog.processors.add_log_level,
            warnings,
            RepeatLimiter(),
            structlog.processors.TimeStamper(fmt="iso", utc=True, key="time"),
            structlog.processors.format_exc_info,
            _add_trace_id,
            enqueue,
        ],
        wrapper_class=type(LOGGER_CLASS_NAME, (filtering,), {"last_warning": warnings}),
        component=component,
        group=group,
    ).bind()  # the lazy proxy would create a new logger for every call
    return logger


def set_level(logger: Logger, level: str) -> None:
    """Change the level of a logger from `get_logger` and of all loggers bound from it. `level` is a key of `LEVELS`."""
    own = type(logger.bind())
    assert own.__name__ == LOGGER_CLASS_NAME, "the logger was not created by get_logger"
    # Each logger has its own class. Swapping its base class keeps filtered events as cheap as before.
    own.__bases__ = (structlog.make_filtering_bound_logger(LEVELS[level]),)


def last_warning(logger: Logger) -> dict[str, Any] | None:
    """Return the `text` and `age_s` of the last warning or error of a logger from `get_logger`, or None."""
    last: _LastWarning | None = getattr(type(logger), "last_warning", None)
    if last is None or last.event is None:
        return None
    return {"text": summarize_event(last.event), "age_s": round(time.monotonic() - last.at, 1)}


def summarize_event(event: Mapping[str, Any]) -> str:
    """Return a log event's message and error as one short line."""
    cause = str(event.get("exception") or "").strip().rpartition("\n")[2] or event.get("error") or event.get("fault")
    text = ": ".join(str(part) for part in (event.get("event"), cause) if part)
    return redact_secrets(text)[:SUMMARY_LENGTH_MAX].encode(errors="backslashreplace").decode()


class _LastWarning:
    """A processor that remembers the last warning or error, with which a component explains why it is stuck."""

    def __init__(self) -> None:
        self.event: Mapping[str, Any] | None = None
        self.at = 0.0

    def __call__(self, _logger: Any, _method: str, event: structlog.typing.EventDict) -> structlog.typing.EventDict:
        if event["level"] in ("warning", "error"):
            self.event = event
            self.at = time.monotonic()
        return event


def _add_trace_id(_logger: Any, _method: str, event: structlog.typing.EventDict) -> structlog.typing.EventDict:
    """Add `trace_id` to a log event that has a `traceparent` or a transaction hash (`tx`)."""
    traceparent = event.pop("traceparent", None)
    if isinstance(traceparent, str) and (context := parse_frame_context(traceparent)) is not None:
        event.setdefault("trace_id", f"{context.build.trace_id:032x}")
    tx_hash = event.get("tx")
    if isinstance(tx_hash, str) and TX_HASH.fullmatch(tx_hash):
        event.setdefault("trace_id", f"{transaction_root(bytes.fromhex(tx_hash[2:])).trace_id:032x}")
    return event


def _encode(event: structlog.typing.EventDict) -> bytes:
    """Encode a log event as one line of JSON, with bytes as 0x-hex and other unknown types as strings.

    If the line is too long or contains invalid UTF-8, its values are truncated and escaped instead of being dropped.
    """
    try:
        line = orjson.dumps(event, default=_json_default, option=orjson.OPT_NON_STR_KEYS)
    except TypeError:
        line = b""
    if 0 < len(line) <= LINE_BYTES_MAX:
        return line
    return orjson.dumps({name: _truncate(value) for name, value in event.items()})


def _truncate(value: Any) -> Any:
    if value is None or isinstance(value, float):
        return value
    if isinstance(value, int) and value.bit_length() <= JSON_INTEGER_BITS_MAX:
        return value
    text = value if isinstance(value, str) else repr(value)
    if len(text) > 2 * SHORTENED_LENGTH:
        text = f"{text[:SHORTENED_LENGTH]} … {text[-SHORTENED_LENGTH:]}"
    return text.encode(errors="backslashreplace").decode()


def _json_default(value: Any) -> str:
    return "0x" + value.hex() if isinstance(value, bytes) else str(value)


class _ForwardingHandler(logging.Handler):
    """Forwards records of the standard `logging` module (asyncio, aiohttp, websockets) to a structured logger."""

    def __init__(self, logger: Logger) -> None:
        super().__init__(logging.WARNING)
        self._logger = logger
        self._quiet_until = float("-inf")

    def emit(self, record: logging.LogRecord) -> None:
        if record.name.startswith("opentelemetry"):  # report an unreachable collector at most once a minute
            if record.created < self._quiet_until:
                return
            self._quiet_until = record.created + COLLECTOR_WARNING_INTERVAL_S
        write = self._logger.error if record.levelno >= logging.ERROR else self._logger.warning
        message = str(record.msg)
        with suppress(TypeError, ValueError, KeyError):  # the arguments do not fit the format
            message = record.getMessage()
        write(message, logger=record.name, exc_info=record.exc_info)


def forward_standard_library(logger: Logger) -> None:
    """Send the libraries' warnings and errors, and uncaught exceptions of threads and finalizers, only to *logger*.

    Anything else that Python code prints still goes to stdout or stderr, but can no longer block or fail.
    """

    def log_uncaught(details: Any) -> None:
        if details.exc_type is not SystemExit:
            logger.error("uncaught exception", exc_info=details.exc_value)

    root = logging.getLogger()
    root.handlers = [_ForwardingHandler(logger)]
    root.setLevel(logging.WARNING)
    logging.captureWarnings(True)
    if threading.excepthook is threading.__excepthook__:  # a debugger or a test runner keeps its own hooks
        threading.excepthook = sys.unraisablehook = log_uncaught
    queue_standard_streams()
