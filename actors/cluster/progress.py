"""The progress file: cluster lifecycle events, written by the supervisor and read by the CLI."""

import os
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO

import orjson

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


class FileReader:
    """Reads a growing file, also after it has been removed."""

    def __init__(self, path: Path) -> None:
        path.touch()
        self._file = os.open(path, os.O_RDONLY)

    def __del__(self) -> None:
        os.close(self._file)

    def read(self) -> bytes:
        """Return what has been written since the last call."""
        with open(self._file, "rb", closefd=False) as file:
            return file.read()


class ProgressReader(FileReader):
    """Reads a progress file incrementally."""

    _buffer = b""

    def read_new(self) -> list[dict[str, Any]]:
        """Return the events written since the last call."""
        *lines, self._buffer = (self._buffer + self.read()).split(b"\n")
        events = []
        for line in lines:
            with suppress(orjson.JSONDecodeError):  # a full disk cut it short
                events.append(orjson.loads(line))
        return events
