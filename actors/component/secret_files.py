"""Secrets that a running process follows in their files, so that they can be rotated without a restart.

A process identifies itself with the secret in the file. It also accepts those in the files of the same name with the
suffixes `.next` and `.previous`, which exist during a rotation. It rereads the files before any use that is more than
`REFRESH_S` after the last reading, so a change needs no acknowledgement, not even from a process that is suspended.
"""

import logging
import os
import time
from collections.abc import Callable
from pathlib import Path

from flashblocks.wire.keys import Keys, Secret

NEXT_SUFFIX = ".next"
PREVIOUS_SUFFIX = ".previous"
REFRESH_S = 0.5
COMPARED_BYTES_MAX = 4096  # a longer file is decoded on every reading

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
        self._content: bytes | None = None  # what `_keys` was decoded from, if known

    def __call__(self) -> Keys:
        now = time.monotonic()
        if now - self._read_at >= REFRESH_S:
            self._read_at = now
            self._refresh()
        return self._keys

    def _refresh(self) -> None:
        content = _read_outside_rotation(str(self._path))
        if content is not None and content == self._content:
            return
        self._content = None
        try:
            self._keys = self._read_keys()
        except (OSError, ValueError) as error:
            if str(error) != self._failure:
                _log.warning("keeping the secret that was last read from %s: %s", self._path, error)
            self._failure = str(error)
        else:
            self._failure = ""
            if len(self._keys.accepted) == 1 and content == _read_outside_rotation(str(self._path)):
                self._content = content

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
        except OSError, ValueError:
            if os.path.exists(path):
                raise
            return ()  # removed just now


def _read_outside_rotation(path: str) -> bytes | None:
    """Return a secret's file undecoded, which is cheap. Return None during a rotation, or if the file is unusable."""
    if os.access(path + NEXT_SUFFIX, os.F_OK):
        return None
    try:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            content = os.read(descriptor, COMPARED_BYTES_MAX)
        finally:
            os.close(descriptor)
    except OSError:
        return None
    return None if len(content) == COMPARED_BYTES_MAX or os.access(path + PREVIOUS_SUFFIX, os.F_OK) else content
