"""A genesis state in a database file of its own. A new store copies the file, which is much quicker than building it.

The file's name ends with the CRC-32 of its content, so that damage is not copied.
"""

from collections.abc import Callable
from pathlib import Path
from zlib import crc32

from flashblocks.execution.chain.database import GENESIS_ROOT, Database
from flashblocks.execution.chain.state_store import StateStore
from flashblocks.execution.chain.store import Progress, StoreError, store_error, sync_path
from flashblocks.execution.errors import MissingState
from flashblocks.execution.state.world import WorldState

COPY_CHUNK_BYTES = 1 << 20


class ImportedState(WorldState):
    """A state that is read from a file of `write_imported_state`."""

    __slots__ = ("_store", "path")

    def __init__(self, store: StateStore, root: bytes) -> None:
        state = store.state(root)
        super().__init__(state.node, is_forked=state.is_forked)
        self._store = store  # its nodes do not keep it alive
        self.path = store.database.path

    def copy_to(self, target: Path, progress: Progress) -> None:
        """Copy the file, atomically. Raises StoreError."""
        partial = target.with_suffix(".tmp")
        try:
            total = self.path.stat().st_size
            checksum = 0
            with self.path.open("rb") as source, partial.open("wb") as copy:
                while chunk := source.read(COPY_CHUNK_BYTES):
                    checksum = crc32(chunk, checksum)
                    copy.write(chunk)
                    progress("copying the genesis state", source.tell(), total)
            if not self.path.name.endswith(_suffix(checksum)):
                self.path.unlink()
                raise StoreError(f"{self.path}: was damaged and has been deleted; the next start imports it again")
            sync_path(partial)
            partial.rename(target)
        except OSError as error:
            raise store_error(target, error) from error
        finally:
            partial.unlink(missing_ok=True)


def write_imported_state(stem: Path, state: WorldState, pause: Callable[[], None]) -> None:
    """Write a state to a file whose path begins with `stem`, atomically. Raises StoreError."""
    partial = stem.with_suffix(".tmp")
    try:
        partial.unlink(missing_ok=True)
        database = Database(partial)
        try:
            StateStore(database).write(state, 0, pause=pause)
            database.write([(GENESIS_ROOT, state.root)])
        finally:
            database.close()
        checksum = 0
        with partial.open("rb") as file:
            while chunk := file.read(COPY_CHUNK_BYTES):
                checksum = crc32(chunk, checksum)
        sync_path(partial)
        partial.rename(stem.with_name(stem.name + _suffix(checksum)))
    except OSError as error:
        raise store_error(partial, error) from error
    finally:
        for path in stem.parent.glob(f"{partial.name}*"):  # with LMDB's lock file
            path.unlink()


def open_imported_state(path: Path) -> ImportedState:
    """Open a file of `write_imported_state` for the life of the process. Raises StoreError."""
    database = Database(path, read_only=True)
    try:
        root = database.get(GENESIS_ROOT)
        if root is None:
            raise database.corrupt("the state root is missing")
        try:
            return ImportedState(StateStore(database), root)
        except MissingState as error:
            raise database.corrupt(str(error)) from error
    except StoreError:
        database.close()
        raise


def _suffix(checksum: int) -> str:
    return f"-{checksum:08x}.mdb"
