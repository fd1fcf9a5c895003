"""A backup on disk, and the directory that a backup or a restore is filling.

    DEST/backup.json   what the backup holds, with the size and SHA-256 of every file and a checksum of itself
    DEST/files/        the files of a restored data directory

No Raft data is included: it names the members, and a restored cluster may have others.
"""

import hashlib
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path, PurePath
from secrets import token_hex

import msgspec

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.storage.data_directory import (
    BACKUP_MANIFEST_FILE,
    INCOMPLETE_FILE,
    PRIVATE_DIRECTORY_MODE,
)
from flashblocks.actors.cluster.storage.own_files import own_paths, remove_tree
from flashblocks.execution.chain.store import sync_path
from flashblocks.wire.durable import PRIVATE_MODE, write_file

BACKUP_FORMAT = 1
FILES_DIRECTORY = "files"
CHUNK_BYTES = 4 << 20
CREATED = "created"  # in the marker of a directory that did not exist before
OWNER_PATTERN = "[0-9a-f]{64} "  # starts the marker; another program may have a file of that name
IGNORED_ENTRY = "lost+found"  # in the root of a file system


class FileDigest(msgspec.Struct, frozen=True):
    """A file's size and SHA-256."""

    size_bytes: int
    sha256: str


class BackupSummary(msgspec.Struct, frozen=True, kw_only=True):
    """What a backup holds. The commands print these fields."""

    chain_id: int
    number: int  # of the last block
    hash: str
    timestamp: int
    earliest: int  # the oldest block, other than genesis
    pruned: bool
    archive: bool
    source: str  # the client whose store was copied
    secrets: tuple[str, ...]  # the names of the files that are secret


class BackupManifest(msgspec.Struct, frozen=True, kw_only=True):
    """The content of ``backup.json``."""

    format: int = BACKUP_FORMAT
    summary: BackupSummary
    files: dict[str, FileDigest]
    checksum: str = ""

    def with_checksum(self) -> BackupManifest:
        """Return the manifest with the checksum of its other fields."""
        content = msgspec.json.encode((self.format, self.summary, self.files))
        return msgspec.structs.replace(self, checksum=hashlib.sha256(content).hexdigest())


class _Format(msgspec.Struct):
    format: int


def read_manifest(backup: Path) -> BackupManifest:
    """Read a backup's manifest. Raises ClusterError if it is missing, damaged or from a later release."""
    path = backup / BACKUP_MANIFEST_FILE
    if (backup / INCOMPLETE_FILE).exists():
        raise ClusterError(f"the backup in {backup} was not finished; run `flashblocks backup` again")
    if not path.is_file():
        raise ClusterError(f"{backup} is not a backup: it has no {BACKUP_MANIFEST_FILE}")
    try:
        content = path.read_bytes()
        if (found := msgspec.json.decode(content, type=_Format).format) > BACKUP_FORMAT:
            raise ClusterError(
                f"{backup} has backup format {found}, but this release reads {BACKUP_FORMAT}; upgrade flashblocks"
            )
        manifest = msgspec.json.decode(content, type=BackupManifest)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise _damaged(path, str(error)) from None
    if manifest != manifest.with_checksum():
        raise _damaged(path, "it does not match its checksum")
    if any(PurePath(name).is_absolute() or ".." in PurePath(name).parts for name in manifest.files):
        raise _damaged(path, "it names a file outside the backup")
    return manifest


def read_verified(backup: Path, name: str, expected: FileDigest) -> Iterator[bytes]:
    """Yield a backup's file in chunks. Raises ClusterError, at the latest after the last one, if it is damaged."""
    path = backup / FILES_DIRECTORY / name
    if not path.is_file():
        raise _damaged(path, "it is missing")
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            digest.update(chunk)
            yield chunk
        if FileDigest(file.tell(), digest.hexdigest()) != expected:
            raise _damaged(path, "it does not match its checksum")


def _damaged(path: Path, reason: str) -> ClusterError:
    return ClusterError(f"the backup is damaged: {path}: {reason}; use another backup")


@dataclass(frozen=True)
class NewDirectory:
    """A directory that only its owner can read, and that is marked as incomplete until it is finished.

    The marker names the command that fills it. Another command may take over, which makes the first one fail. The
    methods keep no state in memory, so that each can run in another process. They raise ClusterError or OSError.
    """

    path: Path
    owner: str = field(default_factory=token_hex)

    def begin(self) -> None:
        """Create the directory, or remove what an interrupted command has left in it. Refuse any other content."""
        marker = self.path / INCOMPLETE_FILE
        if self.path.exists() and not self._marker_words() and not self._is_empty():
            raise ClusterError(f"{self.path} is not an empty directory; choose a new or empty one")
        was_created = not self.path.exists() or CREATED in self._marker_words()
        self.path.mkdir(parents=True, exist_ok=True)
        self.path.chmod(PRIVATE_DIRECTORY_MODE)
        write_file(marker, f"{self.owner} {CREATED if was_created else ''}".encode(), private=True)
        self._clear()

    def append(self, name: str, content: bytes) -> None:
        """Append to a file, creating it if needed."""
        path = self.path / name
        self.write(name, path.stat().st_size if path.exists() else 0, content)

    def write(self, name: str, offset: int, content: bytes) -> None:
        """Write at *offset* of a file, creating it if needed. Repeating the call changes nothing."""
        self._check_owner()
        path = self.path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        with open(os.open(path, os.O_WRONLY | os.O_CREAT, PRIVATE_MODE), "wb") as file:
            file.seek(offset)
            file.write(content)

    def finish(self) -> None:
        """Flush everything to disk, and remove the marker."""
        self.flush()
        self.remove_marker()

    def flush(self) -> None:
        """Make everything private, and flush it to disk."""
        self._check_owner()
        for entry in self._own_entries():
            for path in (*entry.rglob("*"), entry):
                path.chmod(PRIVATE_DIRECTORY_MODE if path.is_dir() else PRIVATE_MODE)
                sync_path(path)
        sync_path(self.path)

    def remove_marker(self) -> None:
        """Mark the flushed directory as finished, unless a host that shares it has already done so."""
        marker = self.path / INCOMPLETE_FILE
        if marker.exists():
            self._check_owner()
            marker.unlink()
        sync_path(self.path)

    def discard(self) -> None:
        """Undo `begin`, unless the directory is finished or was never begun by this command."""
        words = self._marker_words()
        if self.owner in words:
            self._clear()
            (self.path / INCOMPLETE_FILE).unlink()
            if CREATED in words and self._is_empty():
                self.path.rmdir()

    def _is_empty(self) -> bool:
        return self.path.is_dir() and all(path.name == IGNORED_ENTRY for path in self.path.iterdir())

    def _own_entries(self) -> list[Path]:
        of_backup = (self.path / name for name in (FILES_DIRECTORY, BACKUP_MANIFEST_FILE))
        return [*own_paths(self.path), *(path for path in of_backup if path.exists())]

    def _clear(self) -> None:
        for path in self._own_entries():
            remove_tree(path)

    def _marker_words(self) -> list[str]:
        marker = self.path / INCOMPLETE_FILE
        text = marker.read_text(errors="replace") if marker.is_file() else ""
        return text.split() if re.match(OWNER_PATTERN, text) else []

    def _check_owner(self) -> None:
        if self.owner not in self._marker_words():
            raise ClusterError(f"another command is writing to {self.path}")
