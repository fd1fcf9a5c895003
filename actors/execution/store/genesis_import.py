"""Load a client's genesis. A large one is imported once, into a database file that all clients on the host then use."""

import fcntl
import json
import os
from contextlib import suppress
from functools import cache
from itertools import count
from pathlib import Path
from typing import Any

from flashblocks.actors.component.chain_files import GENESIS_OUTLINE_FILE, GENESIS_STATE_PREFIX
from flashblocks.actors.component.startup_progress import component_progress
from flashblocks.actors.execution.store.chain_loader import Genesis
from flashblocks.execution.block.genesis import build_alloc_state, load_genesis
from flashblocks.execution.block.genesis_files import check_genesis, is_legacy_genesis, read_genesis
from flashblocks.execution.chain.genesis_state import ImportedState, open_imported_state, write_imported_state
from flashblocks.execution.chain.state_store import NODES_PER_PAUSE
from flashblocks.execution.chain.store import Progress, StoreCorrupt
from flashblocks.execution.state.world import WorldState
from flashblocks.tracing.logs import Logger
from flashblocks.wire.genesis_outline import GenesisOutline, is_large_file, read_outline

DIGEST_DIGITS = 24
NODES_PER_LEAF = 1.4  # in a trie with random keys; only for the progress

_open_once = cache(open_imported_state)  # LMDB refuses to open a file twice in one process


def load_genesis_file(genesis_path: str, data_dir: Path | None, log: Logger) -> Genesis:
    """Return the chain spec, block and state of a genesis file. Raises ValueError, OSError or StoreError.

    The import is kept next to the genesis file or, if that directory is read-only, in `data_dir`.
    """
    path = Path(genesis_path)
    outline = _cached_outline(path)
    if outline is None:
        return load_genesis(read_genesis(path))
    state = _find_import(path.parent, path, outline)
    if state is None:
        directory = path.parent if os.access(path.parent, os.W_OK) else data_dir
        if directory is None:
            return load_genesis(read_genesis(path))
        directory.mkdir(parents=True, exist_ok=True)
        with path.open("rb") as lock, component_progress(data_dir, log) as progress:
            fcntl.flock(lock, fcntl.LOCK_EX)  # held by a client that is importing, until it is done or dead
            if _find_import(directory, path, outline) is None:
                alloc = read_genesis(path)["alloc"]
                _write_import(directory, path, outline, alloc, build_alloc_state(alloc, progress), progress)
        state = _find_import(directory, path, outline)
        assert state is not None
    return load_genesis(check_genesis(outline.document, with_state=False, legacy=is_legacy_genesis(path)), state)


def save_genesis_state(path: Path, alloc: dict[str, Any], state: WorldState, progress: Progress) -> None:
    """Save the state of the genesis file at `path` if it is large, so that no client imports it. Raises StoreError."""
    outline = read_outline(path)
    if outline is not None:
        _write_import(path.parent, path, outline, alloc, state, progress)


def _cached_outline(path: Path) -> GenesisOutline | None:
    """Like `read_outline`, but without reading the file again if it has not changed."""
    if not is_large_file(path):
        return None
    status = path.stat()
    identity = [status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns]
    saved = path.with_name(GENESIS_OUTLINE_FILE)
    with suppress(OSError, ValueError, TypeError):  # missing, or another client is writing it
        known, document, digest = json.loads(saved.read_bytes())
        if known == identity:
            return GenesisOutline(document, digest)
    outline = read_outline(path)
    if outline is not None:
        with suppress(OSError):
            saved.write_text(json.dumps([identity, *outline]))
    return outline


def _name(path: Path, outline: GenesisOutline) -> str:
    """Return the name of an import, which covers everything that its content depends on."""
    return GENESIS_STATE_PREFIX + outline.alloc_digest[:DIGEST_DIGITS] + ("v1" if is_legacy_genesis(path) else "v2")


def _find_import(directory: Path, path: Path, outline: GenesisOutline) -> ImportedState | None:
    for found in directory.glob(f"{_name(path, outline)}-*.mdb"):
        with suppress(StoreCorrupt):  # it is imported again
            return _open_once(found)
    return None


def _write_import(
    directory: Path, path: Path, outline: GenesisOutline, alloc: dict[str, Any], state: WorldState, progress: Progress
) -> None:
    total = round(NODES_PER_LEAF * sum(1 + len(account.get("storage") or ()) for account in alloc.values()))
    done = count(0, NODES_PER_PAUSE)
    write_imported_state(
        directory / _name(path, outline), state, lambda: progress("writing the genesis state", next(done), total)
    )
