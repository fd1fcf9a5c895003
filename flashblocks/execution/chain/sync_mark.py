"""A note of how far an append-only file was synced, which tells damage from a write that a power loss has torn."""

import os
import struct
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Final

_MARK: Final = struct.Struct(">QI")  # the position and its CRC-32


class SyncMark:
    """A position in a small file of its own. It is written after the sync, so it need not be synced itself.

    A mark that is missing, damaged or cannot be written counts as 0, and damage is then taken for a torn write.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self.position = 0
        with suppress(OSError, struct.error):
            position, checksum = _MARK.unpack(path.read_bytes())
            self.position = position if checksum == _checksum(position) else 0

    def write(self, position: int) -> None:
        """Record that everything before `position` is on disk. A lower position than before is synced."""
        if position == self.position:
            return
        is_lower = position < self.position
        self.position = position
        with suppress(OSError):
            file = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o644)
            try:
                os.pwrite(file, _MARK.pack(position, _checksum(position)), 0)
                if is_lower:
                    os.fdatasync(file)
            finally:
                os.close(file)


def _checksum(position: int) -> int:
    return zlib.crc32(position.to_bytes(8))
