"""Read a large genesis file without decoding its accounts, which would take seconds and gigabytes."""

import hashlib
import mmap
import os
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from flashblocks.wire.files import parse_json, read_json

LARGE_FILE_BYTES_MIN = 1 << 20


class GenesisOutline(NamedTuple):
    """A genesis with an empty `alloc`, and the SHA-256 of the text of its real `alloc`."""

    document: dict[str, Any]
    alloc_digest: str


def is_large_file(path: Path | str) -> bool:
    """Return whether a file is large enough for its outline to be worth reading."""
    return os.path.isfile(path) and os.path.getsize(path) >= LARGE_FILE_BYTES_MIN


def read_outline(path: Path | str) -> GenesisOutline | None:
    """Return the outline of a large genesis file, or None if it is small or not plain JSON.

    Raises:
        FileError, OSError: If the file is invalid or unreadable.
    """
    if not is_large_file(path):
        return None
    with open(path, "rb") as file:
        # Private, because some file systems refuse shared mappings. It is unmapped with the last view of it.
        content = mmap.mmap(file.fileno(), 0, mmap.MAP_PRIVATE, mmap.PROT_READ)
    try:
        fields = msgspec.json.decode(content, type=dict[str, msgspec.Raw])
    except ValueError, msgspec.DecodeError, RecursionError:
        return None
    if [name for name in fields if name.casefold() == "alloc"] != ["alloc"]:
        return None
    rest = msgspec.json.encode({**fields, "alloc": {}})
    return GenesisOutline(parse_json(rest, str(path)), hashlib.sha256(fields["alloc"]).hexdigest())


def read_json_outline(path: Path | str) -> Any:
    """Like `read_json`, but the `alloc` of a large genesis file may be empty."""
    outline = read_outline(path)
    return read_json(path) if outline is None else outline.document
