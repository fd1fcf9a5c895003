"""The progress file: cluster lifecycle events, written by the supervisor and read by the CLI."""

import os
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO

import orjson

READ_BYTES = 1 << 16
WARNING_EVENT = "warning"


class ProgressWriter:
    """Appends events to a JSON-lines file, timed in seconds since the user's command started."""

    def __init__(self, path: Path, command_at: float) -> None:
        self._file: BinaryIO = open(path, "ab", buffering=0)  # noqa: SIM115 – `close` closes it
        self._command_at = command_at

    def emit(self, event: str, **details: Any) -> None:
        """Append one event."""
        after_s = round(time.time() - self._command_at, 3)
        self.forward({"event": event, "after_s": after_s, **details})

    def forward(self, event: Mapping[str, Any]) -> None:
        """Append an event that another process emitted, unchanged. On a full disk, the event is lost."""
        with suppress(OSError):
            self._file.write(orjson.dumps(event) + b"\n")

    def close(self) -> None:
        """Close the file."""
        self._file.close()


class ProgressReader:
    """Reads a progress file incrementally. Events remain readable after the file is removed."""

    def __init__(self, path: Path) -> None:
        path.touch()
        self._file = os.open(path, os.O_RDONLY)
        self._buffer = b""

    def __del__(self) -> None:
        os.close(self._file)

    def read_new(self) -> list[dict[str, Any]]:
        """Return the events written since the last call."""
        while part := os.read(self._file, READ_BYTES):
            self._buffer += part
        *lines, self._buffer = self._buffer.split(b"\n")
        events = []
        for line in lines:
            with suppress(orjson.JSONDecodeError):  # a full disk cut it short
                events.append(orjson.loads(line))
        return events
