"""Secrets that a running process follows in their files, so that they can be rotated without a restart.

A process identifies itself with the secret in the file. It also accepts those in the files of the same name with the
suffixes `.next` and `.previous`, which exist during a rotation. It rereads the files before any use that is more than
`REFRESH_S` after the last reading, so a change needs no acknowledgement, not even from a process that is suspended.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable
from pathlib import Path

from flashblocks.wire.keys import Keys, Secret

NEXT_SUFFIX = ".next"
PREVIOUS_SUFFIX = ".previous"
REFRESH_S = 0.5

_log = logging.getLogger(__name__)


def follow_secret(path: Path, read: Callable[[Path], bytes]) -> Secret:
    """Return the secret in the file at `path`, which `read` decodes. Raises what `read` raises: OSError, ValueError."""
    return _SecretFile(path, read) if path.is_file() else read(path)  # a pipe can be read only once


class _SecretFile:
    def __init__(self, path: Path, read: Callable[[Path], bytes]) -> None:
        self._path = path
        self._read = read
        self._read_at = time.monotonic()
        self._keys = self._read_keys()
        self._failure = ""

    def __call__(self) -> Keys:
        now = time.monotonic()
        if now - self._read_at >= REFRESH_S:
            self._read_at = now
            self._refresh()
        return self._keys

    def _refresh(self) -> None:
        try:
            self._keys = self._read_keys()
        except (OSError, ValueError) as error:
            if str(error) != self._failure:
                _log.warning("keeping the secret that was last read from %s: %s", self._path, error)
            self._failure = str(error)
        else:
            self._failure = ""

    def _read_keys(self) -> Keys:
        # A key moves from `.next` to the file to `.previous`. Reading in that order cannot miss one that is moving.
        following = self._read_optional(NEXT_SUFFIX)
        current = self._read(self._path)
        previous = self._read_optional(PREVIOUS_SUFFIX)
        return Keys(current, tuple(dict.fromkeys((current, *following, *previous))))

    def _read_optional(self, suffix: str) -> tuple[bytes, ...]:
        path = f"{self._path}{suffix}"
        try:
            return (self._read(Path(path)),) if os.path.exists(path) else ()
        except (OSError, ValueError):
            if os.path.exists(path):
                raise
            return ()  # removed just now
