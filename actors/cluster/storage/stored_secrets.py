"""The JWT secret and the Raft password as a data directory stores them, in each phase of a rotation.

The files are the rotation's only state. Components follow them (`actors/component/secret_files.py`), and a process in
one phase can talk to a process in the next, so the cluster works, and restarts, wherever a rotation stops.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from enum import IntEnum
from pathlib import Path
from typing import NamedTuple

from flashblocks.actors.cluster.endpoints import GROUP_COMPONENTS
from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.plan import JWT_FILE, RAFT_PASSWORD_FILE, ComponentPlan
from flashblocks.actors.cluster.requests import Handler
from flashblocks.actors.cluster.storage.data_directory import ChainMismatch
from flashblocks.actors.component.registry import PROGRAM_KEY
from flashblocks.actors.component.secret_files import NEXT_SUFFIX, PREVIOUS_SUFFIX
from flashblocks.wire.durable import sync_directory, write_file

SECRET_NAMES = (JWT_FILE, RAFT_PASSWORD_FILE)
SUFFIXES = (NEXT_SUFFIX, PREVIOUS_SUFFIX, "")
"""The files of one secret, in the order in which they are written: a key is accepted before it is used."""

Files = Mapping[str, bytes]
"""File contents by name."""


class Phase(IntEnum):
    """The phases of a rotation, in order. The last one is also the state between rotations."""

    ACCEPT_NEW = 1
    USE_NEW = 2
    REJECT_OLD = 3


class StoredSecret(NamedTuple):
    """The contents of one secret's files; empty for a file that does not exist."""

    current: bytes
    next: bytes = b""
    previous: bytes = b""

    @classmethod
    def from_files(cls, files: Files, name: str) -> StoredSecret:
        """Return the secret `name`. A change that was cut short counts as done once the main file is replaced."""
        current = files[name]
        following = files.get(name + NEXT_SUFFIX, b"")
        if following and following != current:
            return cls(current, next=following)
        previous = files.get(name + PREVIOUS_SUFFIX, b"")
        return cls(current, previous=previous if previous != current else b"")

    def to_files(self, name: str) -> dict[str, bytes]:
        """Return the files that store this secret as `name`."""
        contents = (self.next, self.previous, self.current)
        return {name + suffix: content for suffix, content in zip(SUFFIXES, contents, strict=True) if content}

    @property
    def phase(self) -> Phase:
        """The last phase that this secret has entered."""
        return Phase.ACCEPT_NEW if self.next else Phase.USE_NEW if self.previous else Phase.REJECT_OLD

    def advanced(self) -> StoredSecret:
        """Return the secret in the next phase of its rotation."""
        return StoredSecret(self.next, previous=self.current) if self.next else StoredSecret(self.current)


def read_secrets(data_dir: Path) -> dict[str, bytes]:
    """Return the secrets' files that exist in *data_dir*."""
    found = {}
    for file in (name + suffix for name in SECRET_NAMES for suffix in SUFFIXES):
        with suppress(FileNotFoundError):  # a host that shares the directory may remove a file at any moment
            found[file] = (data_dir / file).read_bytes()
    return found


def write_secrets(data_dir: Path, files: Files, *, keep: Iterable[str] = ()) -> None:
    """Make the secrets' files in *data_dir* those in *files*, durably. Remove the others, except those of *keep*."""
    stored = without_secrets(read_secrets(data_dir), keep)
    wanted = [name + suffix for name in SECRET_NAMES for suffix in SUFFIXES if name + suffix in files]
    for name in wanted:
        if stored.get(name) != files[name]:
            write_file(data_dir / name, files[name], private=True)
    for name in stored.keys() - wanted:
        (data_dir / name).unlink(missing_ok=True)
        sync_directory(data_dir)


def without_secrets(files: Files, names: Iterable[str] = SECRET_NAMES) -> dict[str, bytes]:
    """Return *files* without those of the secrets *names*."""
    dropped = {name + suffix for name in names for suffix in SUFFIXES}
    return {name: content for name, content in files.items() if name not in dropped}


def merge_secrets(files_by_host: Sequence[Files]) -> dict[str, bytes]:
    """Return the secrets' files of the host that is furthest in a rotation. Raise `ChainMismatch` if they conflict."""
    merged: dict[str, bytes] = {}
    for name in SECRET_NAMES:
        found = [StoredSecret.from_files(files, name) for files in files_by_host if name in files]
        retired = {secret.previous for secret in found}
        newest = [secret for secret in found if secret.current not in retired]
        if found and len({secret.current for secret in newest}) != 1:
            raise ChainMismatch(
                f"the hosts have different versions of {name}; delete it on the hosts that missed a rotation"
            )
        if found:
            merged |= max(newest, key=lambda secret: (bool(secret.next), not secret.previous)).to_files(name)
    return merged


def external_jwt_readers(plan: Iterable[ComponentPlan]) -> list[str]:
    """Return the external binaries that read the JWT secret, which they do only at startup."""
    readers = set(GROUP_COMPONENTS) - {"conductor"}
    return [each.actor_name for each in plan if each.component in readers and PROGRAM_KEY in each.settings]


class LocalSecrets:
    """The handlers of a single-machine cluster's requests about its secrets."""

    def __init__(self, data_dir: Path, plan: Callable[[], Iterable[ComponentPlan]]) -> None:
        self._data_dir = data_dir
        self._plan = plan
        self._writing = asyncio.Lock()  # a request outlives its interrupted command

    def requests(self) -> dict[str, Handler]:
        """Return the handlers by request name."""
        return {"read-secrets": self._read, "write-secrets": self._write}

    async def _read(self) -> tuple[dict[str, bytes], list[str]]:
        """Return the secrets' files and the `external_jwt_readers`."""
        async with self._writing:
            return read_secrets(self._data_dir), external_jwt_readers(self._plan())

    async def _write(self, files: Files) -> None:
        """Replace the secrets' files. Raise `ClusterError` if that would replace a link."""
        for path in (self._data_dir / name for name in SECRET_NAMES):
            if path.is_symlink() and StoredSecret.from_files(files, path.name) != StoredSecret(path.read_bytes()):
                raise ClusterError(
                    f"{path} is a symbolic link, so the secret is managed elsewhere; replace the link with a copy, "
                    "or rotate the other secret with --only"
                )
        async with self._writing:
            await asyncio.to_thread(write_secrets, self._data_dir, files)
