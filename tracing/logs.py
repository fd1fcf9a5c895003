"""Structured logging: one JSON object per line, with the same keys for every actor.

A component writes to `<log_dir>/<component>-<group>.jsonl`; a process that runs without Ray also writes to stderr.
Files are rotated at a size limit, and one previous file is kept as `….jsonl.1`.
"""

from __future__ import annotations

import logging
import os
import sys
import time
import weakref
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import orjson
import structlog

from flashblocks.tracing.context import parse_frame_context, transaction_root

LOG_FILE_BYTES_MAX = 64 * 1024 * 1024
LINE_BYTES_MAX = 32 * 1024
SHORTENED_LENGTH = 1024  # characters kept at each end of each value in an oversized line
SUMMARY_LENGTH_MAX = 300
COLLECTOR_WARNING_INTERVAL_S = 60.0
TX_HASH_TEXT_LENGTH = 66
LOGGER_CLASS_NAME = "OwnLogger"
LEVELS = {"debug": 10, "info": 20, "warning": 30, "error": 40}

Logger = structlog.typing.FilteringBoundLogger


class LogFile:
    """An append-only log file that is rotated when it reaches `bytes_max`."""

    def __init__(self, path: Path, bytes_max: int = LOG_FILE_BYTES_MAX) -> None:
        self._path = path
        self._bytes_max = bytes_max
        self._size = 0
        self._descriptor = -1
        self._finalizer: weakref.finalize[Any, Any] | None = None  # None while the file is not open
        self._has_failed = False
        self.write(b"")

    def write(self, line: bytes) -> int:
        """Append a line, or drop it if the file cannot be written. The first such error goes to stderr."""
        try:
            if self._finalizer is None:
                self._open()
            if self._size + len(line) > self._bytes_max:
                self.close()
                os.replace(self._path, self._path.with_name(self._path.name + ".1"))
                self._open()
            written = os.write(self._descriptor, line)
        except OSError as error:
            if not self._has_failed:
                self._has_failed = True
                with suppress(OSError):
                    print(f"WARNING: cannot write the log {self._path}: {error.strerror}", file=sys.stderr)
            return 0
        self._size += written
        return written

    def flush(self) -> None:
        """Do nothing, since writes are unbuffered."""

    def close(self) -> None:
        """Close the file. This also happens when the object is garbage-collected."""
        if self._finalizer is not None:
            self._finalizer()
            self._finalizer = None

    def _open(self) -> None:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC | os.O_NONBLOCK
        self._descriptor = os.open(self._path, flags, 0o644)
        self._size = os.fstat(self._descriptor).st_size
        self._finalizer = weakref.finalize(self, os.close, self._descriptor)


class _TeeWriter:
    """Writes each line to the file and to stderr."""

    def __init__(self, file: LogFile | None) -> None:
        self._file = file

    def write(self, line: bytes) -> int:
        if self._file is not None:
            self._file.write(line)
        return sys.stderr.buffer.write(line)

    def flush(self) -> None:
        sys.stderr.buffer.flush()


def get_logger(
    component: str, group: int, *, log_dir: Path | None = None, level: str = "info", stderr: bool = False
) -> Logger:
    """Create the logger of one component, bound to its name and group.

    Without `log_dir` it writes only to stderr. `level` is a key of `LEVELS`; events below it cost almost nothing.
    """
    file = LogFile(log_dir / f"{component}-{group}.jsonl") if log_dir is not None else None
    sink: Any = file if file is not None and not stderr else _TeeWriter(file)
    warnings = _LastWarning()
    filtering = structlog.make_filtering_bound_logger(LEVELS[level])
    logger: Logger = structlog.wrap_logger(
        structlog.BytesLogger(sink),
        processors=[
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True, key="time"),
            structlog.processors.format_exc_info,
            _add_trace_id,
            warnings,
            _encode,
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
    return text[:SUMMARY_LENGTH_MAX].encode(errors="backslashreplace").decode()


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
    if isinstance(tx_hash, str) and len(tx_hash) == TX_HASH_TEXT_LENGTH:
        event.setdefault("trace_id", f"{transaction_root(bytes.fromhex(tx_hash[2:])).trace_id:032x}")
    return event


def _encode(_logger: Any, _method: str, event: structlog.typing.EventDict) -> bytes:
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
    if value is None or isinstance(value, bool | int | float):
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
        write(record.getMessage(), logger=record.name, exc_info=record.exc_info)


def forward_standard_library(logger: Logger) -> None:
    """Send warnings and errors of the standard ``logging`` module to *logger*, and nowhere else."""
    root = logging.getLogger()
    root.handlers = [_ForwardingHandler(logger)]
    root.setLevel(logging.WARNING)
